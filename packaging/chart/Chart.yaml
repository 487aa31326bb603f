apiVersion: v2
name: mysql-ha
description: MySQL replication with automatic failover that loses no acknowledged write
version: 0.4.0
appVersion: 0.4.0
# Sidecar containers are on by default from this version.
kubeVersion: ">=1.29.0-0"
