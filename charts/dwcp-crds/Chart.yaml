apiVersion: v2
name: dwcp-crds
description: The custom resource definitions for DWCP clusters and backups. Install and upgrade this chart first.
type: application
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.30.0-0"
