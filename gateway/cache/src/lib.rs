//! The watch cache in front of kube-apiservers.
