#![allow(clippy::unwrap_used)]

use super::*;

const START: u64 = 1_800_000_000_000_000;
const YEAR_US: i64 = 365 * 24 * 3_600 * 1_000_000;

/// Returns the expiry time for an age limit of one minute.
fn expires(clock: &Clock) -> Option<u64> {
    clock.expiry().map(|expiry| expiry.now_for_age_us(60_000_000))
}

#[test]
fn wall_clock_jump_does_not_affect_timestamps() {
    for jump in [YEAR_US, -YEAR_US] {
        let source = ManualClock::new(START);
        let clock = source.clock();
        let mut states = clock.watch();
        states.mark_unchanged();
        assert_eq!(expires(&clock), Some(START));

        source.jump_wall_us(jump);
        // Expiry is suspended even before the periodic check runs.
        assert_eq!(expires(&clock), None);
        assert!(states.has_changed().unwrap());
        assert_eq!(*states.borrow_and_update(), ClockState::Jumped { behind_us: jump });
        for second in 1..=3_600 {
            source.advance(Duration::from_secs(1));
            assert!(!clock.check().agrees());
            assert_eq!(clock.now_us(), START + second * 1_000_000);
        }
        let reason = clock.check().reason().unwrap();
        assert!(
            reason.contains(if jump > 0 { "ahead of" } else { "behind" }),
            "{reason}"
        );

        source.jump_wall_us(-jump);
        assert_eq!(clock.check(), ClockState::Agree { behind_us: 0 });
        assert!(states.has_changed().unwrap(), "the end of the alarm is reported");
        assert_eq!(expires(&clock), Some(START + 3_600_000_000));
    }
}

#[test]
fn restart_trusts_wall_clock_only_within_bounds() {
    const DAY_US: i64 = 24 * 3_600 * 1_000_000;
    let week = Duration::from_hours(7 * 24);
    // How far the wall clock is ahead of the time when the node last ran.
    for (ahead, believed) in [
        (0, true),
        (7 * DAY_US, true),
        (7 * DAY_US + 1, false),
        (YEAR_US, false),
        (-29_999_999, true),
        (-30_000_000, false),
        (-YEAR_US, false),
    ] {
        let source = ManualClock::new(START.saturating_add_signed(ahead));
        let clock = source.resume(START, week);
        assert_eq!(clock.watch().borrow().agrees(), believed, "{ahead}");
        if believed {
            assert_eq!(clock.now_us(), START.saturating_add_signed(ahead));
            continue;
        }
        assert_eq!(clock.now_us(), START, "time continues from the last timestamp");
        source.advance(Duration::from_hours(1));
        assert_eq!(expires(&clock), None);
        assert_eq!(clock.now_us(), START + 3_600_000_000);
        assert!(clock.check().reason().unwrap().contains("--accept-clock"));
        // Correct the wall clock, which reveals that the node was offline for a day.
        source.jump_wall_us(DAY_US - ahead);
        assert_eq!(clock.check(), ClockState::Agree { behind_us: 0 });
        assert_eq!(clock.now_us(), START + 3_600_000_000 + DAY_US.unsigned_abs());
        // Timestamps of this hour are a day too early.
        assert_eq!(expires(&clock), Some(START + 3_600_000_000));
        // From here on it behaves like any other clock.
        source.jump_wall_us(DAY_US);
        assert_eq!(clock.check(), ClockState::Jumped { behind_us: DAY_US });
    }
}

/// Accepting a wall clock that is a month ahead must not make new messages a month old.
#[test]
fn accepting_wall_clock_preserves_real_age() {
    const HOUR_US: u64 = 3_600_000_000;
    let month = Duration::from_hours(30 * 24);
    let gone = |clock: &Clock, stamp: u64, age: u64| {
        let expiry = clock.expiry().unwrap();
        stamp + age <= expiry.now_for_age_us(age)
    };
    // Either the node was offline for a month, or its wall clock was wrong and was corrected while it ran.
    for was_down in [true, false] {
        let source = ManualClock::new(START);
        let before = source.clock().now_us();
        let clock = if was_down {
            source.advance(month);
            source.resume(START, Duration::from_hours(1))
        } else {
            let clock = source.clock();
            source.jump_wall_us(month.as_micros() as i64);
            clock
        };
        assert!(clock.expiry().is_none());
        source.advance(Duration::from_secs(60));
        let stamp = clock.now_us();
        assert_eq!(stamp, START + 60_000_000);
        // Restart once with the wall clock still distrusted, then again with the operator accepting it.
        let (mut past, last_us) = (clock.corrections(), stamp);
        source.advance(Duration::from_secs(5));
        past = source
            .resume(last_us, Duration::from_hours(1))
            .with_corrections(past)
            .corrections();
        let clock = source.clock().with_corrections(past);
        assert!(!gone(&clock, stamp, HOUR_US), "down {was_down}");
        assert_eq!(
            gone(&clock, before - 1, HOUR_US),
            was_down,
            "an old message expires only if it is really a month old"
        );
        source.advance(Duration::from_hours(1));
        assert!(gone(&clock, stamp, HOUR_US));
        assert!(!gone(&clock, clock.now_us() - HOUR_US + 1, HOUR_US));
    }
}

#[test]
fn the_threshold_is_thirty_seconds() {
    for sign in [1, -1] {
        let source = ManualClock::new(START);
        let clock = source.clock();
        source.jump_wall_us(sign * 29_999_999);
        assert!(clock.check().agrees());
        source.jump_wall_us(sign);
        assert!(!clock.check().agrees());
    }
}

#[test]
fn small_difference_is_slewed_monotonically() {
    for jump in [5_000_000_i64, -5_000_000] {
        let source = ManualClock::new(START);
        let clock = source.clock();
        source.jump_wall_us(jump);
        let mut last = clock.now_us();
        let mut seconds = 0;
        while clock.check().behind_us() != 0 {
            source.advance(Duration::from_secs(1));
            seconds += 1;
            let now = clock.now_us();
            assert!(now >= last, "went back from {last} to {now}");
            assert!(now - last <= 1_000_000 + 1_000, "jumped from {last} to {now}");
            last = now;
            assert!(seconds < 10_000, "never caught up");
        }
        assert_eq!(seconds, 5_001, "5 s at 1,000 ppm, plus one check to observe it");
        assert_eq!(
            clock.now_us(),
            (START + seconds * 1_000_000).saturating_add_signed(jump)
        );
    }
}

#[test]
fn many_checks_slew_no_faster_than_few() {
    let source = ManualClock::new(START);
    let clock = source.clock();
    source.jump_wall_us(5_000_000);
    for _ in 0..100_000 {
        source.advance(Duration::from_micros(100));
        clock.check();
    }
    let gained = clock.now_us() - START - 10_000_000;
    assert!(
        (9_900..=10_000).contains(&gained),
        "10 s at 1,000 ppm is 10,000 us, not {gained}"
    );
}

#[test]
fn the_system_clock_runs() {
    let clock = Clock::system();
    let first = clock.now_us();
    assert!(first > 1_700_000_000_000_000);
    assert!(clock.now_us() >= first);
    assert!(clock.check().agrees());
    assert!(clock.monotonic_us() > 0);
}

#[test]
fn following_peers_preserves_real_age() {
    const HOUR: u64 = 3_600_000_000;
    let slow = ManualClock::new(START);
    let clock = slow.clock().with_peers();
    slow.advance(Duration::from_secs(60));
    let early = clock.now_us();
    let heard = |confirmed| PeerReading {
        time_us: slow.clock().now_us() + 24 * HOUR,
        at_us: clock.monotonic_us(),
        confirmed,
    };
    clock.compare_with_peers(3, &[heard(true), heard(true)]);
    assert_eq!(clock.now_us(), early + 24 * HOUR);
    let past = clock.corrections();
    let [shift] = past.own[..] else { panic!("{past:?}") };
    assert_eq!((shift.by_us, shift.until_us), (24 * HOUR, early));
    // The correction prevents the next leader from treating a minute-old message as a day old.
    assert!(past.expiry_us(clock.now_us(), HOUR) < early + HOUR);
    clock.compare_with_peers(3, &[heard(true), heard(true)]);
    assert_eq!(clock.corrections().own.len(), 1, "the correction is recorded once");
}

#[test]
fn unconfirmed_clock_expires_no_message_ids() {
    let manual = ManualClock::new(START);
    let clock = manual.clock().with_peers();
    let same = PeerReading {
        time_us: manual.clock().now_us(),
        at_us: clock.monotonic_us(),
        confirmed: false,
    };
    clock.compare_with_peers(5, &[same]);
    assert_eq!(clock.dedup_now_us(1_000), 1, "two of five may both be fast");
    clock.compare_with_peers(5, &[same, same]);
    assert_eq!(clock.dedup_now_us(1_000), clock.now_us());
}

/// Compares the clock with two confirmed peers that both report `time_us`.
fn compare_with_two_peers(clock: &Clock, time_us: u64) {
    let heard = PeerReading {
        time_us,
        at_us: clock.monotonic_us(),
        confirmed: true,
    };
    clock.compare_with_peers(3, &[heard, heard]);
}

#[test]
fn distrusted_clock_catches_up_with_peers() {
    let clock = ManualClock::new(0).resume(START, Duration::from_hours(1)).with_peers();
    compare_with_two_peers(&clock, START + 25_000_000);
    assert_eq!(clock.now_us(), START + 25_000_000);
}

#[test]
fn pause_suspends_expiry_until_peers_respond() {
    let manual = ManualClock::new(START);
    let clock = manual.clock().with_peers();
    compare_with_two_peers(&clock, START);
    assert!(expires(&clock).is_some());
    manual.advance(Duration::from_hours(2));
    assert_eq!((expires(&clock), clock.dedup_now_us(1_000)), (None, 1));
    assert!(!clock.own_time().confirmed);
    // Only one peer responds, and its clock is correct.
    let right = PeerReading {
        time_us: START + 20_000_000,
        at_us: clock.monotonic_us(),
        confirmed: false,
    };
    clock.compare_with_peers(3, &[right]);
    assert_eq!(expires(&clock), None);
    compare_with_two_peers(&clock, clock.now_us());
    assert!(expires(&clock).is_some());
}

/// A node whose wall clock reads 1970 must use its peers' time. Otherwise its shards would never expire message IDs,
/// and would eventually reject new IDs.
#[test]
fn clock_in_1970_expires_ids_by_peer_time() {
    let resumed = || ManualClock::new(0).resume(START, Duration::from_hours(1));
    assert_eq!(resumed().dedup_now_us(1_000), START, "it has no peers");
    for down_us in [5_000_000, 600_000_000] {
        let clock = resumed().with_peers();
        compare_with_two_peers(&clock, START + down_us);
        assert!(clock.dedup_now_us(1_000) >= START);
    }
}

#[test]
fn pause_makes_only_earlier_work_stale() {
    let manual = ManualClock::new(START);
    let clock = manual.clock();
    let started = Instant::now();
    assert!(!clock.paused_since(started) && !clock.has_just_resumed());
    manual.advance(Duration::from_secs(10));
    assert!(!clock.paused_since(started));
    manual.advance(Duration::from_secs(11));
    // Ensure that the detection has a later `Instant`, even on a coarse system clock.
    std::thread::sleep(Duration::from_millis(1));
    assert!(clock.paused_since(started), "detected without a periodic check");
    assert!(!clock.paused_since(Instant::now()));
}
