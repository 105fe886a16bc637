apiVersion: v2
name: sluice
description: A gateway for kube-apiserver with rate limits, circuit breakers, a watch cache and guards
type: application
version: 0.2.0
appVersion: "0.2.0"
# Sluice supports 1.29 and newer. This is lower so that existing releases can still be upgraded.
kubeVersion: ">=1.27.0-0"
