"""HTTP handlers for cluster administration: nodes, operators, CA rotation and users."""
