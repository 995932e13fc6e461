"""Issuance and renewal of a cluster's certificates."""
