apiVersion: v2
name: kube-prometheus-stack
description: An imitation with one object of each kind that the move touches
version: 1.0.0
