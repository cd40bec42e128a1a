//! `holdfast backup`: creates, lists, verifies and prunes backups.

pub mod store;
