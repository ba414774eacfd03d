apiVersion: v2
name: generation
description: A sharded, replicated, in-memory key-value store and cache
type: application
# Both are the version in Cargo.toml, which a test checks.
version: 0.8.0
appVersion: "0.8.0"
# Pod ordinals start at 1, as node ids do.
kubeVersion: ">=1.31.0-0"
