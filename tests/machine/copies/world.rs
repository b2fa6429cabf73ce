//! Three regions, and the schedule of their feeds, confirmations and failovers.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::FutureExt as _;
use mainstem::control::view::StreamView;
use mainstem::gateway::copying::{
    MissingInterest, confirmed_by, first_missing, reused_frame, settings_report, surviving_consumers, trim_of,
};
use mainstem::machine::FEATURE_LEVEL;
use mainstem::model::{Sequence, StreamId};
use mainstem_core::wire::internal::v1 as pb;
use mainstem_core::wire::spec::shard_config;
use mainstem_core::wire::v1::StreamSpec;
use rand::prelude::*;

use super::backup::Backup;
use super::checks::check_values;
use super::link::{Applied, Link, SharedCopy, Source};
use super::model::Model;
use super::sources::Destination;
use super::workload::Kind;
use crate::support::copies::Copy;

pub const SHARDS: usize = 2;
const WRITER: usize = 0;
const STANDBY: usize = 1;
const THIRD: usize = 2;
const STEPS_PER_EPOCH: usize = 45;
const STEPS_PER_BACKUP: usize = 15;
/// More than the messages that a recovery loses.
const SKIPPED_MIN: u64 = 200;

pub fn view_of(spec: StreamSpec) -> Arc<StreamView> {
    view_with_id(spec, StreamId::new(u128::from_be_bytes([1; 16])))
}

pub fn view_with_id(spec: StreamSpec, id: StreamId) -> Arc<StreamView> {
    let record = pb::StreamRecord {
        stream_id: id.to_string(),
        map: Some((&mainstem::model::partition::ShardMap::even(1).unwrap()).into()),
        spec: Some(spec),
        ..Default::default()
    };
    Arc::new(StreamView::compile(&record).unwrap())
}

pub fn mirror_config(stream: &StreamView, shard: usize) -> pb::ShardConfig {
    pb::ShardConfig {
        follows: true,
        consumers_follow: true,
        // A small work limit splits deletions into several entries, but would reject rollups.
        trim_batches_max: (!stream.spec.allow_rollup).then_some(4),
        ..shard_config(&stream.spec, &stream.id.to_string(), 1, shard as u32)
    }
}

pub fn writer_config(stream: &StreamView, shard: usize, epoch: u64) -> pb::ShardConfig {
    pb::ShardConfig {
        follows: false,
        epoch_mark: epoch,
        epoch_number: epoch,
        awaits_consumers: epoch > 0,
        ..mirror_config(stream, shard)
    }
}

/// Runs the real comparison with small pages, and checks its result.
fn is_missing_messages(copy: &Copy, origin: &Copy) -> bool {
    let page = |shard: &Copy, from, size| {
        std::future::ready(Ok::<_, ()>(pb::FollowFrame {
            floor: shard.machine.floor().get(),
            tail: shard.machine.tail().get(),
            deleted: shard.deleted_page(from, size),
            ..Default::default()
        }))
    };
    let found = first_missing(|from| page(copy, from, 2), |from| page(origin, from, 3));
    let found = found.now_or_never().unwrap().unwrap().map(Sequence::get);
    let own = copy.contents();
    let expected = origin
        .contents()
        .into_keys()
        .find(|sequence| !own.contains_key(sequence));
    assert_eq!(found, expected.filter(|sequence| *sequence < copy.machine.tail().get()));
    found.is_some()
}

pub struct Region {
    pub stream: Arc<StreamView>,
    pub shards: [SharedCopy; SHARDS],
    links: [Option<Link>; SHARDS],
    /// The copies that a rejoin has set aside, with the end of the messages that the writer also has.
    former: [Option<(SharedCopy, Sequence)>; SHARDS],
    backups: [Backup; SHARDS],
}

impl Region {
    fn new(stream: Arc<StreamView>) -> Self {
        Self {
            shards: [0, 1].map(|shard| Rc::new(RefCell::new(Copy::unchecked(mirror_config(&stream, shard))))),
            stream,
            links: Default::default(),
            former: Default::default(),
            backups: Default::default(),
        }
    }

    fn follow_settings(&mut self, stream: Arc<StreamView>) {
        for (shard, copy) in self.shards.iter().enumerate() {
            copy.borrow_mut().configure(mirror_config(&stream, shard));
        }
        self.stream = stream;
    }

    fn complete_tail(&self, shard: usize) -> u64 {
        self.shards[shard].borrow().machine.confirmations().complete_tail.get()
    }

    /// Returns a shard as it would be after a forced promotion.
    fn promoted(&self, shard: usize, epoch: u64) -> Copy {
        let mut copy = self.shards[shard].borrow().snapshot();
        copy.configure(writer_config(&self.stream, shard, epoch));
        if shard > 0 {
            let mut first = self.shards[0].borrow().snapshot();
            first.configure(writer_config(&self.stream, 0, epoch));
            copy.adopt(&first);
        }
        // This finishes the promotion's scans, but lets no time pass.
        copy.expire(0);
        copy
    }
}

pub struct World {
    pub kind: Kind,
    pub rng: StdRng,
    pub time_us: u64,
    pub epoch: u64,
    pub models: [Model; SHARDS],
    regions: [Region; 3],
    /// Whether acks wait for the standby.
    is_mirrored: bool,
    /// Whether the history has full disks and edits of consumers. Those of the regression tests have none.
    has_rare_events: bool,
    /// The sequences below which the current standby has confirmed the messages.
    confirmed: [u64; SHARDS],
    interest: [MissingInterest; SHARDS],
    /// A stream that has the writer's last shard as a source. Counters and schedules repeat payloads, so they have none.
    archive: Option<Destination>,
}

impl World {
    pub fn new(kind: Kind, seed: u64) -> Self {
        let stream = view_of(kind.spec());
        Self {
            kind,
            rng: StdRng::seed_from_u64(seed),
            time_us: 1_000_000,
            epoch: 0,
            models: Default::default(),
            regions: std::array::from_fn(|_| Region::new(stream.clone())),
            is_mirrored: !seed.is_multiple_of(3),
            has_rare_events: seed.is_multiple_of(2),
            confirmed: [0; SHARDS],
            interest: Default::default(),
            archive: (!matches!(kind, Kind::Counters | Kind::Timed)).then(Destination::archive),
        }
    }

    pub fn writer(&self) -> &Region {
        &self.regions[WRITER]
    }

    /// Returns the number of shards that a region's catalog has. The others stay empty.
    pub fn shards_in(&self, region: &Region) -> usize {
        if self.kind == Kind::Growing {
            region.stream.spec.shards as usize
        } else {
            SHARDS
        }
    }

    /// Fails over and back, and then lets all copies catch up.
    pub fn run(mut self) {
        self.configure_writer();
        for _ in 0..2 {
            self.run_steps(STEPS_PER_EPOCH);
            self.fail_over();
        }
        self.converge();
    }

    /// Recovers the writer from replicas that lag by different amounts, and then lets all copies catch up.
    pub fn run_with_recovery(mut self) {
        self.configure_writer();
        let survivors = [0, 1].map(|shard| {
            self.run_steps(STEPS_PER_BACKUP);
            let copy = self.writer().shards[shard].borrow().snapshot();
            (copy, self.models[shard].clone())
        });
        self.run_steps(STEPS_PER_BACKUP);
        self.recover(survivors);
        self.run_steps(STEPS_PER_EPOCH);
        self.converge();
    }

    fn run_steps(&mut self, count: usize) {
        for step in 1..=count {
            self.step();
            if step.is_multiple_of(STEPS_PER_BACKUP) {
                self.check_backup(WRITER, 1);
                self.check_backup(STANDBY, 1);
                self.check_archive();
            }
        }
    }

    /// Lets the archive read a few batches, so that it is behind the standby in some histories, and ahead in others.
    fn check_archive(&mut self) {
        let Some(archive) = &mut self.archive else { return };
        let writer = &self.regions[WRITER];
        let shard = writer.shards[1].borrow();
        archive.read(writer.stream.id, &shard, (self.time_us / 250_000 % 12) as usize);
        // A failover can bring back a message that the archive has passed as deleted.
        let mut required = shard.contents();
        required.retain(|sequence, _| !self.models[1].deleted_earlier.contains(sequence));
        archive.check_successors(writer.stream.id, &shard, &required);
        archive.check_restore(&writer.stream, &shard, &writer.backups[1], &required);
    }

    fn step(&mut self) {
        let shard = usize::from(self.rng.random_bool(0.8));
        let region = if self.rng.random_bool(0.75) { STANDBY } else { THIRD };
        let at_writer = shard.min(self.shards_in(self.writer()) - 1);
        let shard = at_writer.min(self.shards_in(&self.regions[region]) - 1);
        if self.has_rare_events && self.rng.random_bool(0.2) {
            return self.rare_event(region, shard);
        }
        match self.rng.random_range(0..40) {
            0..13 => (0..self.rng.random_range(1..4)).for_each(|_| self.use_writer(at_writer)),
            13..31 => {
                let reads = self.rng.random_range(1..9);
                self.link(region, shard).read(reads);
                while self.rng.random_bool(0.8) && self.apply(region, shard) != Applied::Nothing {}
            }
            31..34 => self.copy_consumers(region, shard),
            34..36 => self.copy_settings(region),
            36 => self.regions[region].links[shard] = None,
            37 => self.regions[region - 1].shards[shard].borrow_mut().move_to_next_group(),
            38 => drop(self.regions[region - 1].shards[shard].replace_with(|copy| copy.snapshot())),
            _ => {
                self.is_mirrored ^= true;
                self.configure_writer();
            }
        }
    }

    fn rare_event(&mut self, region: usize, shard: usize) {
        if self.kind != Kind::Stream || self.rng.random_bool(0.15) {
            return self.fill_disk(region, shard);
        }
        self.edit_consumer();
        self.consume(shard);
        self.copy_consumers(region, shard);
    }

    /// Lets a mirror apply only the floor of its next frame.
    fn fill_disk(&mut self, region: usize, shard: usize) {
        while self.apply(region, shard) != Applied::Nothing {}
        let mirror = &self.regions[region];
        let (tail, stream) = (mirror.shards[shard].borrow().machine.tail(), mirror.stream.clone());
        let link = self.link(region, shard);
        link.read(20);
        let frame = std::mem::take(&mut link.in_flight).pop_front();
        let frame = frame.filter(|frame| !frame.batches.is_empty());
        // A purge deliberately frees a full disk before the kept messages arrive.
        let frame = frame.map(|frame| pb::FollowFrame {
            purged_below: 0,
            ..frame
        });
        link.in_flight
            .extend(frame.and_then(|frame| trim_of(frame, tail, Some(&stream))));
        while self.apply(region, shard) != Applied::Nothing {}
        self.regions[region].links[shard] = None;
    }

    pub fn edit_writer(&mut self, spec: StreamSpec) {
        self.regions[WRITER].stream = view_of(spec);
        self.configure_writer();
    }

    fn configure_writer(&mut self) {
        for shard in 0..SHARDS {
            self.writer().shards[shard].borrow_mut().configure(pb::ShardConfig {
                mirrored: self.is_mirrored,
                ..writer_config(&self.writer().stream, shard, self.epoch)
            });
            self.observe(shard, self.kind.cause());
        }
    }

    fn copy_settings(&mut self, region: usize) {
        let stream = self.writer().stream.clone();
        self.regions[region].follow_settings(stream);
        // A lowered limit must have had its effect at the writer before the copy is compared with it.
        for shard in 0..SHARDS {
            self.writer().shards[shard].borrow_mut().expire(0);
            self.observe(shard, self.kind.cause());
            self.check(region, shard);
        }
    }

    fn copy_consumers(&mut self, region: usize, shard: usize) {
        let origin = self.writer().shards[shard].clone();
        if !origin.borrow().consumer_ids().is_empty() {
            self.regions[region].shards[shard]
                .borrow_mut()
                .import_consumers_of(&origin.borrow());
            self.check(region, shard);
        }
    }

    fn link(&mut self, region: usize, shard: usize) -> &mut Link {
        let origin = self.writer().shards[shard].clone();
        let page_size = self.rng.random_range(1..5);
        let mirror = self.regions[region].shards[shard].clone();
        let former = self.regions[region].former[shard].clone();
        self.regions[region].links[shard].get_or_insert_with(|| {
            let source = Source {
                shard: origin,
                next: mirror.borrow().machine.tail(),
                is_for_standby: region == STANDBY,
                page_size,
            };
            let mut link = Link::open(source, &mirror.borrow());
            if let Some((former, common)) = former {
                let tail = mirror.borrow().machine.tail();
                link.in_flight
                    .extend(reused_frame(former.borrow().chunk(tail, page_size), tail, common));
            }
            link
        })
    }

    /// Applies one log entry to a mirror, and checks the result.
    fn apply(&mut self, region: usize, shard: usize) -> Applied {
        let mirror = self.regions[region].shards[shard].clone();
        let stream = self.regions[region].stream.clone();
        let entry_bytes = self.rng.random_range(0..1_000);
        let applied = self
            .link(region, shard)
            .apply(&mut mirror.borrow_mut(), &stream, entry_bytes);
        match applied {
            Applied::Nothing => {}
            Applied::Entry => self.check(region, shard),
            Applied::Gap => self.regions[region].links[shard] = None,
        }
        applied
    }

    /// Confirms as much as the standby's state allows, which is the worst case for the checks.
    fn confirm(&mut self, shard: usize) {
        let standby = &self.regions[STANDBY];
        let mirror = standby.shards[shard].borrow();
        let report = pb::FollowFrame {
            complete_tail: standby.complete_tail(shard),
            epochs: mirror.machine.epochs().stored().to_vec(),
            ..settings_report(&standby.stream, FEATURE_LEVEL)
        };
        let writer = &self.regions[WRITER];
        let mut origin = writer.shards[shard].borrow_mut();
        let tail = origin.machine.tail();
        let mut confirmed = confirmed_by(report, &writer.stream, origin.machine.epochs(), tail);
        if self.kind == Kind::Interest {
            let theirs = surviving_consumers(
                &mirror.consumer_summary(),
                &standby.shards[0].borrow().consumer_summary(),
            );
            confirmed = confirmed.min(self.interest[shard].limit(tail, &origin.statuses(), &theirs));
        }
        origin.apply(|machine, _, sink| machine.apply_confirm(sink, confirmed.get()));
        self.confirmed[shard] = self.confirmed[shard].max(confirmed.get());
    }

    fn check(&mut self, region: usize, shard: usize) {
        if region == STANDBY && self.is_mirrored {
            self.confirm(shard);
        }
        let confirmed = if region == STANDBY { self.confirmed[shard] } else { 0 };
        let index = region;
        let region = &self.regions[index];
        let model = &self.models[shard];
        let complete_tail = region.complete_tail(shard);
        let stored = region.shards[shard].borrow().contents();
        trace!(
            "copy {index}/{shard} has {:?}, complete below {complete_tail}, confirmed below {confirmed}",
            stored.keys()
        );
        model.check_reads(&stored, complete_tail.max(confirmed));

        let mut promoted = region.promoted(shard, self.epoch + 1);
        let contents = promoted.contents();
        match region.stream.spec.max_per_subject {
            0 => model.check_reads(&contents, confirmed),
            history => check_values(&stored, &contents, history as usize),
        }
        model.check_producer(&mut promoted, &stored, complete_tail, self.time_us);
        model.check_ids(&mut promoted, &stored, complete_tail, self.time_us);
        model.check_deliveries(&mut promoted, &contents, self.time_us);
        if self.kind == Kind::Timed && self.epoch == 0 {
            model.check_timers(&mut promoted, confirmed, self.time_us);
        }
    }

    /// A restore behaves like the copy that was backed up. Backups do not include producers.
    fn check_backup(&mut self, index: usize, shard: usize) {
        let region = &mut self.regions[index];
        let copy = region.shards[shard].borrow();
        let stored = copy.contents();
        let complete_tail = region.complete_tail(shard);
        trace!(
            "backup {index}/{shard} of {:?}, complete below {complete_tail}",
            stored.keys()
        );
        region.backups[shard].run(&copy, &region.stream);
        let mut restored = Copy::unchecked(mirror_config(&region.stream, shard));
        region.backups[shard].restore(&mut restored, &region.stream);
        assert!(restored.contents() == stored, "the restore has other messages");
        assert_eq!(restored.machine.tail(), copy.machine.tail());
        assert_eq!(restored.consumer_ids(), copy.consumer_ids());
        assert!(restored.uncertain_ids().is_superset(&copy.uncertain_ids()));

        restored.configure(writer_config(&region.stream, shard, 0));
        restored.expire(0);
        let contents = restored.contents();
        let model = &self.models[shard];
        let acknowledged = if index == WRITER { complete_tail } else { 0 };
        match region.stream.spec.max_per_subject {
            0 => model.check_reads(&contents, acknowledged),
            history => check_values(&stored, &contents, history as usize),
        }
        model.check_ids(&mut restored, &stored, complete_tail, self.time_us);
        model.check_deliveries(&mut restored, &contents, self.time_us);
        if self.kind == Kind::Timed && self.epoch == 0 {
            model.check_timers(&mut restored, acknowledged, self.time_us);
        }
    }

    /// Promotes the standby by force. The former writer rejoins as the new standby.
    fn fail_over(&mut self) {
        trace!("failover");
        self.epoch += 1;
        for shard in 0..SHARDS {
            let standby = &self.regions[STANDBY];
            let promoted = standby.promoted(shard, self.epoch);
            self.models[shard].fail_over(&promoted, standby.complete_tail(shard));
            standby.shards[shard].replace(promoted);
        }
        self.regions.swap(WRITER, STANDBY);
        self.begin_epoch();
    }

    /// Continues each shard of the writer from an earlier state.
    fn recover(&mut self, mut survivors: [(Copy, Model); SHARDS]) {
        trace!("recovery");
        self.epoch += 1;
        let writer = &self.regions[WRITER];
        for (shard, (copy, _)) in survivors.iter_mut().enumerate() {
            copy.configure(pb::ShardConfig {
                skipped_min: SKIPPED_MIN,
                recovery_mark: self.epoch,
                ..writer_config(&writer.stream, shard, self.epoch)
            });
        }
        let [(first, _), (other, _)] = &mut survivors;
        first.collect(&[other], writer.stream.spec.original_shards());
        other.adopt(first);
        for (shard, (mut copy, mut model)) in survivors.into_iter().enumerate() {
            copy.expire(0);
            let lost_tail = writer.shards[shard].borrow().machine.tail();
            assert!(copy.machine.tail() >= lost_tail, "a lost sequence is used again");
            model.add_lost(&self.models[shard]);
            model.fail_over(&copy, copy.machine.tail().get());
            self.models[shard] = model;
            writer.shards[shard].replace(copy);
        }
        self.begin_epoch();
    }

    fn begin_epoch(&mut self) {
        self.confirmed = [0; SHARDS];
        self.interest = Default::default();
        self.configure_writer();
        self.rejoin(STANDBY);
        self.rejoin(THIRD);
    }

    fn rejoin(&mut self, region: usize) {
        let mut rebuilt = Region::new(self.writer().stream.clone());
        let mut is_usable = true;
        for (shard, shared) in self.regions[region].shards.iter().enumerate() {
            let copy = shared.borrow();
            let origin = self.writer().shards[shard].borrow();
            let tail = copy.machine.tail();
            let common = copy
                .machine
                .epochs()
                .common(tail, origin.machine.epochs(), origin.machine.tail())
                .unwrap();
            is_usable &= common == tail && !is_missing_messages(&copy, &origin);
            rebuilt.former[shard] = Some((shared.clone(), common));
        }
        if is_usable {
            rebuilt.shards.clone_from(&self.regions[region].shards);
            rebuilt.former = Default::default();
            rebuilt.backups = std::mem::take(&mut self.regions[region].backups);
            rebuilt.follow_settings(rebuilt.stream.clone());
        }
        self.regions[region] = rebuilt;
    }

    fn converge(&mut self) {
        self.is_mirrored = false;
        self.configure_writer();
        for region in [STANDBY, THIRD] {
            for shard in 0..SHARDS {
                let is_idle = (0..200).any(|_| {
                    self.link(region, shard).read(40);
                    self.apply(region, shard) == Applied::Nothing
                });
                assert!(is_idle, "the feed never becomes idle");
                let origin = self.writer().shards[shard].borrow();
                let mirror = self.regions[region].shards[shard].borrow();
                assert!(mirror.contents() == origin.contents(), "the copies do not converge");
                assert!(mirror.uncertain_ids().is_superset(&origin.uncertain_ids()));
                let complete_tail = self.regions[region].complete_tail(shard);
                assert_eq!(complete_tail, origin.machine.tail().get(), "the copy stays incomplete");
            }
        }
    }
}
