//! Tiered storage: uploads, retention and new replicas, and the controller's care of the store.
