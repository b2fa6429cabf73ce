//! The rule that chooses between this cluster and the cluster that writes a stream. Every protocol uses it.

/// This cluster's copy of a stream that another cluster writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LocalCopy {
    Absent,
    /// The copy handles every request, if only to reject it.
    Responsible,
    Mirror,
    /// The copy is outdated.
    Fenced,
}

/// The state of the consumer that a request names, in the local copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LocalConsumer {
    Active,
    Standby,
    Absent,
}

/// The kind of access that a request needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need {
    /// The writer.
    Write,
    /// A linearizable point read, which should include the caller's own writes.
    Get,
    /// A linearizable range read, which a mirror serves but a fenced copy does not.
    Scan,
    AnyCopy,
    /// A consumer, for which a standby is sufficient during an outage.
    AnyConsumer,
    ActiveConsumer,
}

/// The facts that decide which cluster serves a request.
#[derive(Debug, Clone, Copy)]
pub struct RegionFacts {
    pub copy: LocalCopy,
    pub need: Need,
    /// The link to the writer shares names, and the client has not turned that off.
    pub shares_names: bool,
    /// The request follows a local copy to its writer even if the link does not share names.
    pub follows_any_link: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RegionChoice {
    Local,
    Writer,
    /// The writer, or the local copy if the writer cannot serve the request.
    WriterOrLocal,
    /// Look up the request's consumer, and choose again.
    DependsOnConsumer,
}

impl RegionFacts {
    /// Chooses the cluster. `consumer` is `None` until the caller has looked it up.
    pub fn choose(self, consumer: Option<LocalConsumer>) -> RegionChoice {
        use RegionChoice::{DependsOnConsumer, Local, Writer, WriterOrLocal};
        let by_name = if self.shares_names { Writer } else { Local };
        match (self.copy, self.need, consumer) {
            _ if !self.shares_names && !self.follows_any_link => Local,
            (LocalCopy::Absent, ..) => by_name,
            (LocalCopy::Responsible, ..) | (_, Need::AnyCopy, _) | (LocalCopy::Mirror, Need::Scan, _) => Local,
            (LocalCopy::Mirror, Need::Get, _) => WriterOrLocal,
            (_, Need::Write | Need::Get | Need::Scan, _) => Writer,
            (_, _, None) => DependsOnConsumer,
            (_, _, Some(LocalConsumer::Active)) => Local,
            (_, _, Some(LocalConsumer::Absent)) => by_name,
            (_, Need::AnyConsumer, Some(LocalConsumer::Standby)) => WriterOrLocal,
            (_, Need::ActiveConsumer, Some(LocalConsumer::Standby)) => Writer,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::LocalCopy::{Absent, Fenced, Mirror, Responsible};
    use super::RegionChoice::{DependsOnConsumer, Local, Writer, WriterOrLocal};
    use super::*;

    /// Returns the choices with shared names, with only `follows_any_link`, and with neither.
    fn choices(copy: LocalCopy, need: Need, consumer: Option<LocalConsumer>) -> [RegionChoice; 3] {
        [(true, false), (false, true), (false, false)].map(|(shares_names, follows_any_link)| {
            RegionFacts {
                copy,
                need,
                shares_names,
                follows_any_link,
            }
            .choose(consumer)
        })
    }

    #[test]
    fn streams_are_served_by_the_nearest_sufficient_copy() {
        assert_eq!(choices(Absent, Need::AnyCopy, None), [Writer, Local, Local]);
        assert_eq!(choices(Responsible, Need::Write, None), [Local; 3]);
        assert_eq!(choices(Mirror, Need::Write, None), [Writer, Writer, Local]);
        assert_eq!(choices(Mirror, Need::Get, None), [WriterOrLocal, WriterOrLocal, Local]);
        assert_eq!(choices(Mirror, Need::Scan, None), [Local; 3]);
        assert_eq!(choices(Fenced, Need::Scan, None), [Writer, Writer, Local]);
        assert_eq!(choices(Fenced, Need::AnyCopy, None), [Local; 3]);
    }

    #[test]
    fn consumers_are_served_where_they_are_active() {
        let active = |consumer| choices(Mirror, Need::ActiveConsumer, consumer);
        assert_eq!(active(None), [DependsOnConsumer, DependsOnConsumer, Local]);
        assert_eq!(active(Some(LocalConsumer::Active)), [Local; 3]);
        assert_eq!(active(Some(LocalConsumer::Standby)), [Writer, Writer, Local]);
        assert_eq!(active(Some(LocalConsumer::Absent)), [Writer, Local, Local]);
        assert_eq!(
            choices(Mirror, Need::AnyConsumer, Some(LocalConsumer::Standby))[0],
            WriterOrLocal
        );
    }
}
