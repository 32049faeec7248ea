apiVersion: v2
name: firn
description: FirnDB, a replicated key/value store that speaks HTTP, gRPC and the Redis protocol
type: application
version: 0.1.6
appVersion: "0.1.6"
kubeVersion: ">=1.27.0-0"
keywords: [database, key-value, raft, redis]
