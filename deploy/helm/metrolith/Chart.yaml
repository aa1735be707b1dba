apiVersion: v2
name: metrolith
description: A cluster of Metrolith, a long-term store for Prometheus metrics, backed by object storage
type: application
version: 0.4.0
appVersion: 0.4.0
kubeVersion: ">=1.30.0-0"
