apiVersion: v2
name: holdfast
description: A strongly consistent, replicated key-value store that also serves the etcd v3 API
type: application
version: 0.4.0
appVersion: "0.4.0"
kubeVersion: ">=1.25.0-0"
keywords: [database, key-value, raft, etcd]
