"""A seeded stateful fuzzer for the replicated state machine. The README of `chaos_tests` describes it."""
