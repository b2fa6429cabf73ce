apiVersion: v2
name: mainstem
description: A Raft-replicated stream store. See docs/operate/kubernetes.md.
version: 0.1.0
# For ValidatingAdmissionPolicy.
kubeVersion: ">=1.30.0-0"
