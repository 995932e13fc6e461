"""The demo: a cluster and three peers on this machine share a file while a tracker and a seeder are killed."""
