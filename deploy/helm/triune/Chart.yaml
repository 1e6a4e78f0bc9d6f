apiVersion: v2
name: triune
description: A replicated key-value store (etcd), cache (Redis) and queue (Kafka), with one transaction across them
type: application
version: 0.5.0
appVersion: 0.5.0
kubeVersion: ">=1.27.0-0"
