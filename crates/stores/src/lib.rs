//! Directories and object stores that hold backups.
