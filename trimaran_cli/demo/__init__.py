"""The demo: a local cluster and three peers share a file while a tracker and a seeder are killed."""
