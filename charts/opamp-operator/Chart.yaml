apiVersion: v2
name: opamp-operator
description: Configure OpenTelemetry Collectors and other OpAMP agents with Kubernetes resources
type: application
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.32.0-0"
keywords: [opamp, opentelemetry, operator]
