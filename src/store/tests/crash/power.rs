//! Tests that cut the power at every disk operation, with the unsynced writes lost, kept or torn in
//! many combinations.

use k3s_server_base::testkit::disk::{Fate, Fault, Rest, SECTOR, changes, prefix, random};
use k3s_server_base::testkit::{FaultDisk, Random};
use k3s_server_store::wal::LogRecord;

use crate::model::{Model, entry, id, vote};
use crate::run::{Crashed, Run, block_on, check_usable, disk};

const RESTS: [Rest; 4] = [Rest::Old, Rest::Zeros, Rest::Ones, Rest::Garbage(42)];

/// Returns a list of appends that covers every kind of record, frames of one and of many blocks,
/// and three generations of the slots.
pub(crate) fn script() -> Vec<Vec<LogRecord>> {
    let mut random = Random::new(1);
    let noise = random.noise(3 * 4096);
    let mut script = vec![
        vec![vote(1)],
        vec![entry(1, 1, "first"), LogRecord::Committed(id(1, 1))],
        vec![entry(1, 2, noise), entry(1, 3, vec![b'z'; 9000])],
        vec![LogRecord::TruncateAfter(Some(id(1, 2))), vote(2), entry(2, 3, "again")],
    ];
    for index in 4..50 {
        let mut records = vec![entry(2, index, vec![b'a'; 100])];
        if index % 10 == 0 {
            records.insert(0, LogRecord::Purge(id(2, index - 5)));
        }
        script.push(records);
    }
    script.push(vec![vote(3), LogRecord::TruncateAfter(Some(id(2, 45))), entry(3, 46, "tail")]);
    script
}

/// Runs the script with a power loss at the given disk operation. The returned flag is false if the
/// script ended before that operation.
fn run_until(operation: u64) -> (FaultDisk, Crashed, bool) {
    let disk = disk();
    disk.fail(Fault::power_loss(operation));
    let crashed = block_on(async {
        match Run::open(&disk, 1).await {
            Ok(mut run) => {
                run.follow(&script()).await;
                run.crash().await
            }
            Err(_) => Crashed { history: vec![Model::default()], acknowledged: 0 },
        }
    });
    let lost_power = disk.has_failed();
    (disk, crashed, lost_power)
}

#[test]
fn power_cut_at_every_operation_loses_nothing_acknowledged() {
    let mut operation = 1;
    loop {
        let (disk, crashed, lost_power) = run_until(operation);
        let unsynced = disk.unsynced_bytes();
        block_on(async {
            let mut cuts: Vec<usize> = (0..=unsynced.min(20 * SECTOR)).step_by(SECTOR).collect();
            cuts.extend([1, 33, 200, 4097, unsynced.saturating_sub(1), unsynced]);
            for rest in RESTS {
                for &cut in &cuts {
                    let label = format!(
                        "power cut at {operation}, {cut} of {unsynced} bytes, then {rest:?}"
                    );
                    let torn = disk.fork();
                    torn.power_cut(prefix(cut, |_| rest));
                    crashed.check(&torn, 2, &label).await;
                }
            }
            for seed in 0..8 {
                let label = format!("power cut at {operation}, random seed {seed}");
                let torn = disk.fork();
                torn.power_cut(random(Random::new(seed)));
                crashed.check(&torn, 2, &label).await;
                check_usable(&torn, 3, &label).await;
            }
        });
        if !lost_power {
            assert_eq!(crashed.acknowledged, script().len(), "the script did not run to its end");
            assert!(100 < operation, "only {operation} operations: the script is too short");
            return;
        }
        operation += 1;
    }
}

/// Tears the last frame at every byte, both in a zeroed slot and over the data of an earlier
/// generation.
#[test]
fn last_frame_cut_at_every_byte_is_dropped_whole() {
    for (steps, name) in
        [(6, "a slot used for the first time"), (script().len() - 1, "a recycled slot")]
    {
        let (disk, crashed) = block_on(async {
            let disk = disk();
            let mut run = Run::open(&disk, 1).await.unwrap();
            run.follow(&script()[..steps]).await;
            disk.fail(Fault {
                only: |op| op == k3s_server_base::testkit::disk::DiskOperation::Sync,
                ..Fault::power_loss(1)
            });
            run.follow(&script()[steps..=steps]).await;
            (disk.fork(), run.crash().await)
        });
        assert_eq!(crashed.acknowledged, steps);
        assert_eq!(disk.unsynced_bytes(), 4096, "the last frame is one block");
        block_on(async {
            for rest in RESTS {
                for cut in 0..=4096 {
                    let torn = disk.fork();
                    torn.power_cut(prefix(cut, |_| rest));
                    crashed.check(&torn, 2, &format!("{name}, cut at {cut}, then {rest:?}")).await;
                }
            }
        });
    }
}

#[test]
fn large_frame_survives_only_with_all_its_sectors() {
    let noise = Random::new(5).noise(5 * 4096);
    let (disk, crashed) = block_on(async {
        let disk = disk();
        let mut run = Run::open(&disk, 1).await.unwrap();
        run.follow(&script()[..2]).await;
        disk.fail(Fault {
            only: |op| op == k3s_server_base::testkit::disk::DiskOperation::Sync,
            ..Fault::power_loss(1)
        });
        run.follow(&[vec![entry(1, 2, noise)]]).await;
        (disk.fork(), run.crash().await)
    });
    let sectors = disk.unsynced_bytes() / SECTOR;
    block_on(async {
        for missing in 0..sectors {
            for rest in RESTS {
                let torn = disk.fork();
                torn.power_cut(|piece| {
                    if piece.ordinal == missing { Fate { kept: 0, rest } } else { Fate::KEPT }
                });
                let label = format!("sector {missing} of {sectors} is {rest:?}");
                let found = crashed.check(&torn, 2, &label).await;
                // The last sectors are padding.
                let whole = found.entries.len() == 2;
                let padding = missing * SECTOR >= 64 + 29 + 5 * 4096;
                assert!(
                    whole == padding || rest == Rest::Zeros && missing + 8 > sectors,
                    "{label}: {whole}"
                );
            }
        }
    });
}

/// A second power cut interrupts the recovery from the first one.
#[test]
fn power_cut_during_recovery_loses_nothing_acknowledged() {
    let mut second_cuts = 0;
    for operation in (1..).step_by(3) {
        let (disk, crashed, lost_power) = run_until(operation);
        if !lost_power {
            break;
        }
        for seed in 0..3 {
            let first = disk.fork();
            first.power_cut(random(Random::new(seed)));
            for again in 1.. {
                let second = first.fork();
                second.fail(Fault::power_loss(again));
                let recovered = block_on(async {
                    match Run::open(&second, 2).await {
                        Ok(run) => {
                            let found = run.model().clone();
                            run.crash().await;
                            Some(found)
                        }
                        Err(_) => None,
                    }
                });
                let lost_power = second.has_failed();
                second.power_cut(random(Random::new(seed + 100)));
                let label =
                    format!("power cut at {operation}, seed {seed}, then at {again} of recovery");
                block_on(async {
                    let found = crashed.check(&second, 3, &label).await;
                    if let Some(recovered) = recovered {
                        assert_eq!(found, recovered, "{label}: the recovered data was not durable");
                    }
                    check_usable(&second, 4, &label).await;
                });
                second_cuts += 1;
                if !lost_power {
                    break;
                }
            }
        }
    }
    assert!(300 < second_cuts, "only {second_cuts} second cuts");
    assert!(changes(k3s_server_base::testkit::disk::DiskOperation::Write));
}
