//! Options that several requests share, as macros that add methods to the request builders.

/// Adds `deadline` to a request builder with a `client` field.
macro_rules! with_deadline {
    () => {
        /// Sets the time limit of this request, including retries. It must be greater than zero and
        /// at most 60 s.
        pub fn deadline(mut self, deadline: std::time::Duration) -> Self {
            self.client.deadline = deadline;
            self
        }
    };
}

/// Adds read options to a request builder with a `read` field.
macro_rules! with_read_options {
    () => {
        /// Sets the consistency level of this read.
        pub fn level(mut self, level: $crate::types::ReadLevel) -> Self {
            self.read.level = level.to_wire().into();
            self
        }

        /// Rejects a result that may be staler than `bound`. Applies only to follower reads.
        pub fn max_staleness(mut self, bound: std::time::Duration) -> Self {
            self.read.max_staleness_ms = holdfast_model::millis(bound).max(1);
            self
        }

        /// Requires a state at least as recent as `point` (a range and its revision, from an
        /// earlier response), whichever replica serves the read. A read with more than 1,024 points
        /// is linearizable.
        pub fn at_least(mut self, point: $crate::types::ReadPoint) -> Self {
            self.read.min_points.push(point.into());
            self
        }
    };
}

/// Adds a condition to a request builder with a `condition` field.
macro_rules! with_condition {
    () => {
        /// Applies the write only if `condition` holds. Otherwise, the response contains the
        /// current entry.
        pub fn condition(mut self, condition: $crate::types::Condition) -> Self {
            self.condition = Some(condition);
            self
        }

        /// Applies the write only if the key does not exist.
        pub fn if_absent(self) -> Self {
            self.condition($crate::types::Condition::IfAbsent)
        }

        /// Applies the write only if the key exists and was last modified at `revision`.
        pub fn if_revision(self, revision: holdfast_model::Revision) -> Self {
            self.condition($crate::types::Condition::IfRevision(revision))
        }

        /// Applies the write only if the key exists and has this value.
        pub fn if_value(self, value: impl Into<bytes::Bytes>) -> Self {
            self.condition($crate::types::Condition::IfValue(value.into()))
        }
    };
}

/// Adds a guard (the condition that a lock is still held) to a builder with a `guard` field.
macro_rules! with_guard {
    () => {
        /// Requires that a grant of a lock, a leadership or a permit still holds. Otherwise the
        /// request fails with [`Error::LockNotHeld`](crate::Error::LockNotHeld) and changes
        /// nothing. A request has one [`Guard`](crate::Guard), so this replaces an earlier one.
        pub fn guard(mut self, guard: impl Into<$crate::guard::Guard>) -> Self {
            self.guard = Some(guard.into());
            self
        }
    };
}

/// Lets a request builder be awaited directly.
macro_rules! awaitable {
    ($request:ty => $output:ty, $method:ident) => {
        impl IntoFuture for $request {
            type Output = Result<$output, $crate::error::Error>;
            type IntoFuture =
                std::pin::Pin<Box<dyn Future<Output = Self::Output> + Send + 'static>>;

            fn into_future(self) -> Self::IntoFuture {
                Box::pin(self.$method())
            }
        }
    };
}

pub(crate) use {awaitable, with_condition, with_deadline, with_guard, with_read_options};
