//! Tests in which each disk operation fails in turn, once or permanently. The process then stops
//! and restarts, with or without a power cut.

use k3s_server_base::testkit::disk::{DiskOperation, FailureMode, Fate, Fault, SECTOR, random};
use k3s_server_base::testkit::{FaultDisk, Random};
use k3s_server_store::wal::LogRecord;

use crate::model::{Model, entry};
use crate::power::script;
use crate::run::{Crashed, Run, block_on, check_usable, disk, read};

/// Runs the script with an injected fault. Returns `None` if the script ends before the fault
/// occurs.
fn run_with(fault: Fault) -> Option<(k3s_server_base::testkit::FaultDisk, Crashed)> {
    let disk = disk();
    disk.fail(fault);
    let crashed = block_on(async {
        match Run::open(&disk, 1).await {
            Ok(mut run) => {
                run.follow(&script()).await;
                run.crash().await
            }
            Err(_) => Crashed { history: vec![Model::default()], acknowledged: 0 },
        }
    });
    disk.has_failed().then_some((disk, crashed))
}

#[test]
fn log_recovers_from_a_failure_of_any_operation() {
    let mut runs = 0;
    for failure in [FailureMode::Eio, FailureMode::Enospc, FailureMode::ShortWrite] {
        for permanent in [false, true] {
            for nth in 1.. {
                let fault = Fault { nth, only: |_| true, failure, permanent };
                let Some((disk, crashed)) = run_with(fault) else { break };
                runs += 1;
                let label = format!("{failure:?} at operation {nth}, permanent: {permanent}");
                block_on(async {
                    let cut = disk.fork();
                    disk.restart();
                    let found = crashed.check(&disk, 2, &format!("{label}, restarted")).await;
                    // Whatever the log returned after the restart must survive a power cut, even
                    // though the kernel failed to write it and does not report that failure again.
                    disk.power_cut(|_| Fate::LOST);
                    let after = crashed.check(&disk, 3, &format!("{label}, restarted, cut")).await;
                    assert_eq!(
                        after, found,
                        "{label}: data that was visible after the restart was lost in the power \
                         cut"
                    );
                    cut.power_cut(random(Random::new(nth)));
                    crashed.check(&cut, 2, &format!("{label}, cut")).await;
                    check_usable(&cut, 4, &label).await;
                });
            }
        }
    }
    assert!(600 < runs, "only {runs} runs");
}

#[test]
fn failed_fsync_fails_the_log_permanently() {
    block_on(async {
        let disk = disk();
        let mut run = Run::open(&disk, 1).await.unwrap();
        run.append(vec![entry(1, 1, "a")]);
        assert!(run.flush().await);
        disk.fail(Fault {
            only: |op| op == DiskOperation::Sync,
            ..Fault::once(1, FailureMode::Eio)
        });
        run.append(vec![entry(1, 2, "b")]);
        assert!(!run.flush().await);

        // The disk works again, but the log must remain failed.
        run.append(vec![entry(1, 3, "c")]);
        assert!(!run.flush().await);
        let error = run.wal.close().await.unwrap_err().to_string();
        assert!(error.contains("cannot sync /data/wal/slot-"), "{error}");
        assert!(error.contains("os error 5"), "{error}");
        let crashed = run.crash().await;
        assert_eq!(crashed.acknowledged, 1);
    });
}

/// Cuts the power at each operation of the next start. Only the most recently written sectors reach
/// the card.
async fn cut_while_it_opens(disk: &FaultDisk, crashed: &Crashed, steps: usize) {
    for operation in 1.. {
        let cut = disk.fork();
        cut.fail(Fault::power_loss(operation));
        if let Ok(run) = Run::open(&cut, 2).await {
            run.crash().await;
        }
        for missing in 0..=cut.unsynced_bytes() / SECTOR {
            let torn = cut.fork();
            torn.power_cut(|piece| if piece.ordinal < missing { Fate::LOST } else { Fate::KEPT });
            let label =
                format!("step {steps}, cut at {operation} of the start, {missing} sectors missing");
            crashed.check(&torn, 3, &label).await;
        }
        if !cut.has_failed() {
            return;
        }
    }
}

/// The header of a segment and its first frame are one write. If the fsync fails, neither is on the
/// card, although the restarted process sees both.
#[test]
fn failed_fsync_at_a_segment_switch_loses_nothing() {
    let mut switches = 0;
    for steps in 5..script().len() {
        block_on(async {
            let disk = disk();
            let mut run = Run::open(&disk, 1).await.unwrap();
            run.follow(&script()[..steps]).await;
            let before = run.wal.stats().segments_started;
            disk.fail(Fault {
                only: |op| op == DiskOperation::Sync,
                ..Fault::once(1, FailureMode::Eio)
            });
            run.follow(&script()[steps..=steps]).await;
            let crashed = run.crash().await;

            disk.restart();
            cut_while_it_opens(&disk, &crashed, steps).await;
            let restarted = Run::open(&disk, 2).await.unwrap();
            let found = restarted.model().clone();
            let survived = crashed.check_model(&found, "restarted");
            assert_eq!(survived, steps + 1, "the frame must be visible in the page cache");
            restarted.crash().await;
            disk.power_cut(|_| Fate::LOST);
            let run = Run::open(&disk, 3).await.unwrap();
            assert_eq!(*run.model(), found);
            assert_eq!(
                run.recovery.recovered_frames, 1,
                "step {steps}: recovery did not use the repeated copy of the frame"
            );
            run.close().await;

            let whole = Run::open(&crate::run::disk(), 1).await;
            let mut whole = whole.unwrap();
            whole.follow(&script()[..=steps]).await;
            switches += whole.wal.stats().segments_started - before;
            whole.close().await;
        });
    }
    assert!(1 < switches, "no step switched segments");
}

#[test]
fn full_card_stops_preallocation_but_not_appends() {
    block_on(async {
        let disk = disk();
        let mut run = Run::open(&disk, 1).await.unwrap();
        run.follow(&script()[..3]).await;
        tokio::task::yield_now().await;
        disk.set_capacity(1);
        run.follow(&script()[3..20]).await;
        assert!(run.wal.failed().is_none(), "overwriting needs no space");
        assert!(run.wal.is_starved(), "the log did not report that the card is full");

        // Without purging, the log runs out of slots, and then fails with an error.
        for index in run.model().next_index().. {
            run.append(vec![entry(2, index, "x")]);
            if !run.flush().await {
                break;
            }
        }
        let error = run.wal.failed().unwrap().to_string();
        assert!(error.contains("cannot fill") && error.contains("os error 28"), "{error}");
        let crashed = run.crash().await;
        disk.set_capacity(0);
        disk.restart();
        crashed.check(&disk, 2, "full card").await;
    });
}

#[test]
fn truncation_and_purge_need_no_separate_fsync() {
    block_on(async {
        let disk = disk();
        let mut run = Run::open(&disk, 1).await.unwrap();
        run.follow(&script()[..8]).await;
        let before = run.wal.stats().barriers;
        let last = run.model().state.last.unwrap();
        run.append(vec![LogRecord::Committed(last)]);
        run.append(vec![LogRecord::Purge(crate::model::id(1, 1))]);
        run.append(vec![LogRecord::TruncateAfter(Some(crate::model::id(2, 5)))]);
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        assert_eq!(run.wal.stats().barriers, before);
        assert_eq!(read(&run.wal), *run.model(), "reads must reflect the records immediately");
        assert!(run.flush().await);
        assert_eq!(run.wal.stats().barriers, before + 1);
        run.close().await;
    });
}

/// Regression test: a process died after filling a slot but before syncing its directory entry. The
/// next process used the slot, and a later power cut removed the file with a whole segment of
/// acknowledged entries.
#[test]
fn slot_with_an_unsynced_directory_entry_is_safe_to_use() {
    block_on(async {
        let disk = disk();
        let run = Run::open(&disk, 1).await.unwrap();
        disk.fail(Fault {
            only: |op| op == DiskOperation::SyncDir,
            ..Fault::once(1, FailureMode::Eio)
        });
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        assert!(disk.has_failed(), "no slot was filled in advance");
        run.crash().await;

        disk.restart();
        let mut run = Run::open(&disk, 2).await.unwrap();
        let mut script = script().into_iter();
        while run.wal.stats().segments_started == 0 {
            run.follow(&[script.next().unwrap()]).await;
        }
        let crashed = run.crash().await;
        assert_eq!(crashed.acknowledged, crashed.history.len() - 1);
        disk.power_cut(|_| Fate::LOST);
        crashed.check(&disk, 3, "after the power cut").await;
    });
}
