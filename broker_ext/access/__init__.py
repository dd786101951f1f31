"""Who may connect and which topics they may use: password and ACL files, TLS, PROXY headers."""
