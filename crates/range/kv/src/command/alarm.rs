//! The log command for etcd's alarms, which block writes or all operations until they are cleared.

use prost::Message;

/// Lists, raises or clears alarms.
///
/// An alarm has a member and a kind. While one of [`EtcdAlarmKind::NoSpace`] is raised, the
/// keyspace refuses operations that store something; while one of [`EtcdAlarmKind::Corrupt`] is, it
/// refuses all operations on keys and leases.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct EtcdAlarm {
    #[prost(enumeration = "EtcdAlarmAction", tag = "1")]
    pub action: i32,
    /// The member that the alarm is about; ignored by a list.
    #[prost(uint64, tag = "2")]
    pub member: u64,
    /// The kind; for a list, `None` lists all.
    #[prost(enumeration = "EtcdAlarmKind", tag = "3")]
    pub kind: i32,
}

/// An action on alarms.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum EtcdAlarmAction {
    /// Returns the raised alarms.
    List = 0,
    /// Raises the alarm unless it is already raised; `None` cannot be raised.
    Raise = 1,
    /// Clears the alarm if it is raised.
    Clear = 2,
}

/// The condition that an alarm reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum EtcdAlarmKind {
    /// No alarm.
    None = 0,
    /// The member is out of space.
    NoSpace = 1,
    /// The member's data differs from the others'.
    Corrupt = 2,
}
