"""Hosts that boot a real systemd under `systemd-nspawn`, for `make test-deploy`.

The script `build-root` builds their system, `download-wheels` fetches what they install, and `sandbox` provides the
private network in which the tests must run.
"""
