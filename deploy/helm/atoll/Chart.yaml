apiVersion: v2
name: atoll
description: A distributed SQL database that speaks the PostgreSQL protocol
type: application
# Both equal the version in Cargo.toml.
version: 0.6.0
appVersion: 0.6.0
kubeVersion: ">=1.31.0-0"
