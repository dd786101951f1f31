"""Authentication and ACLs: password and ACL files, certificates, and rate limits for logins."""
