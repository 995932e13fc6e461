"""The watch API, modelled on etcd's: streams of state changes that can resume from a revision."""
