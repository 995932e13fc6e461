"""A real Kubernetes cluster with one node, for `make test-kubernetes`.

The script `sandbox` provides the private namespaces in which the tests must run. `images` builds the container images,
`cluster` starts Kubernetes, and `workstation` runs the commands of the guides on a machine outside the cluster.
"""
