"""The demo: a local cluster and four peers share a file while a tracker and a seeder are killed."""
