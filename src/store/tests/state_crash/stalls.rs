//! Tests with a stalled card, and with a drain that runs concurrently with readers and writers.

use super::*;

#[test]
fn stalled_card_delays_no_commit_and_no_read() {
    let disk = card::new();
    let mut node = Node::open(&card::env(&disk, 1), BackendOptions::default()).unwrap();
    commit(&node.database, Commit::QuickRepair, &[(1, Some(vec![1]))]).unwrap();
    node.poll(10_000);
    let stall = card::stall(&disk);
    let barriers = disk.counters(Path::new(PATH)).syncs;

    for round in 0..200_u64 {
        let how = if round % 20 == 0 { Commit::QuickRepair } else { Commit::None };
        commit(&node.database, how, &[(round, Some(vec![round as u8; 5_000]))]).unwrap();
        assert!(node.poll(1).is_none());
    }

    let last = node.backend.epoch();
    assert_eq!(read_all(&node.database).unwrap().len(), 200);
    assert_eq!(disk.counters(Path::new(PATH)).syncs, barriers);
    assert!(!node.is_durable(last));
    drop(stall);
    node.poll(100_000);
    assert!(node.is_durable(last));
    node.close().unwrap();
}

#[test]
fn writes_wait_for_a_stalled_card_only_beyond_the_memory_bound() {
    let disk = card::new();
    let options = BackendOptions {
        held_bytes_max: 1 << 20,
        epoch_bytes_max: 256 << 10,
        ..BackendOptions::default()
    };
    let (backend, drain) = Backend::open(&card::env(&disk, 1), Path::new(PATH), options).unwrap();
    let thread = drain.spawn_thread().unwrap();
    let stall = card::stall(&disk);

    let writer = {
        let backend = backend.clone();
        std::thread::spawn(move || {
            let page = vec![7; 4096];
            backend.set_len(1024 * 4096).unwrap();
            (0..1024).for_each(|block| backend.write(block * 4096, &page).unwrap());
            backend.close().unwrap();
        })
    };
    while backend.stats().waits == 0 {
        assert!(!writer.is_finished(), "the writer never waited");
        std::thread::yield_now();
    }
    let stats = backend.stats();
    assert!(stats.held_bytes <= options.held_bytes_max, "{stats:?}");
    assert!(stats.held_bytes + 4096 > options.held_bytes_max, "{stats:?}");

    drop(stall);
    writer.join().unwrap();
    thread.join().unwrap().unwrap();
    assert!(backend.stats().held_bytes_peak <= options.held_bytes_max);
    assert_eq!(backend.stats().held_bytes, 0);
}

/// A writer that awaits `write_ready` continues once enough bytes have reached the card. It does
/// not wait for whole epochs, or for a card that has failed.
#[test]
fn bulk_writer_can_wait_for_the_card_before_it_writes() {
    const BLOCKS: u64 = 64;
    let disk = card::new();
    let options = BackendOptions {
        epoch_bytes_max: 128 << 10,
        backlog_bytes_max: 160 << 10,
        chunk_bytes: 4096,
        burst_bytes: 16 << 10,
        pause: std::time::Duration::ZERO,
        ..BackendOptions::default()
    };
    let (backend, drain) = Backend::open(&card::env(&disk, 1), Path::new(PATH), options).unwrap();
    let mut drain = Box::pin(drain.run());
    let mut context = Context::from_waker(Waker::noop());
    let mut write_ready = pin!(backend.write_ready());
    assert!(write_ready.as_mut().poll(&mut context).is_ready());
    let stall = card::stall(&disk);
    backend.set_len(BLOCKS * 4096).unwrap();
    let page = Random::new(1).noise(4096);
    (0..BLOCKS).for_each(|block| backend.write(block * 4096, &page).unwrap());
    assert!(drain.as_mut().poll(&mut context).is_pending());
    let mut write_ready = pin!(backend.write_ready());
    assert!(write_ready.as_mut().poll(&mut context).is_pending());

    drop(stall);
    while write_ready.as_mut().poll(&mut context).is_pending() {
        assert!(drain.as_mut().poll(&mut context).is_pending());
    }

    let stats = backend.stats();
    assert_eq!(
        stats.held_bytes as u64,
        BLOCKS * 4096,
        "no epoch should be complete yet: {stats:?}"
    );
    assert!(stats.data_bytes >= 96 << 10, "{stats:?}");
    card::fail_after(&disk, 0, disk::FailureMode::Eio, true);
    let mut write_ready = pin!(backend.write_ready());
    while drain.as_mut().poll(&mut context).is_pending() {}
    assert!(write_ready.as_mut().poll(&mut context).is_ready(), "a failure must end the wait");
}

/// One random write takes an SD card as long as fifteen sequential ones, and the log would have to
/// wait for them.
#[test]
fn scattered_blocks_are_written_sequentially() {
    let writes = |stride: u64| {
        let disk = card::new();
        let options =
            BackendOptions { pause: std::time::Duration::ZERO, ..BackendOptions::default() };
        let (backend, drain) =
            Backend::open(&card::env(&disk, 1), Path::new(PATH), options).unwrap();
        let mut drain = Box::pin(drain.run());
        backend.set_len(128 * stride * 4096).unwrap();
        (0..128).for_each(|n| backend.write(n * stride * 4096, &[7; 4096]).unwrap());
        backend.sync_data().unwrap();
        let mut context = Context::from_waker(Waker::noop());
        while 0 < backend.stats().held_bytes {
            assert!(drain.as_mut().poll(&mut context).is_pending());
        }
        (disk.counters(Path::new(PATH)).writes, backend.stats().barriers)
    };
    let scattered = writes(50);
    assert_eq!(scattered, writes(1));
    assert!(scattered.0 < 20, "{} writes for 128 blocks", scattered.0);
}

#[test]
fn waiting_writer_is_released_by_a_failure() {
    let disk = card::new();
    let options = BackendOptions {
        held_bytes_max: 64 << 10,
        epoch_bytes_max: 32 << 10,
        ..BackendOptions::default()
    };
    let (backend, drain) = Backend::open(&card::env(&disk, 1), Path::new(PATH), options).unwrap();
    let thread = drain.spawn_thread().unwrap();
    let stall = card::stall(&disk);
    let writer = {
        let backend = backend.clone();
        std::thread::spawn(move || {
            let page = vec![7; 4096];
            backend.set_len(64 * 4096)?;
            (0..64).try_for_each(|block| backend.write(block * 4096, &page))
        })
    };
    while backend.stats().waits == 0 {
        std::thread::yield_now();
    }

    card::fail_after(&disk, 0, disk::FailureMode::Eio, true);
    drop(stall);

    let error = std::io::Error::from(writer.join().unwrap().unwrap_err());
    let failure = error.get_ref().unwrap().downcast_ref::<BackendFailure>().unwrap();
    assert!(matches!(failure, BackendFailure::Io { .. }), "{failure}");
    thread.join().unwrap().unwrap_err();
    assert!(backend.close().is_err());
}

#[test]
fn block_moved_during_a_read_is_not_reported_as_damaged() {
    let disk = card::new();
    let before_read = Arc::new(Mutex::new(None::<Box<dyn FnOnce() + Send>>));
    let planned = Arc::clone(&before_read);
    let watched = WatchedDisk::new(disk.clone(), move |operation, _| {
        let event = planned.lock().unwrap().take_if(|_| operation == DiskOperation::Read);
        event.into_iter().for_each(|event| event());
        Ok(())
    });
    let env = Env { disk: Arc::new(watched), ..card::env(&disk, 1) };
    let (backend, drain) = Backend::open(&env, Path::new(PATH), BackendOptions::default()).unwrap();
    let drain = Arc::new(Mutex::new(Box::pin(drain.run())));
    let write = {
        let (backend, drain) = (backend.clone(), drain.clone());
        move |fill: u8| {
            backend.write(4096, &[fill; 4096]).unwrap();
            backend.sync_data().unwrap();
            let mut context = Context::from_waker(Waker::noop());
            let mut drain = drain.lock().unwrap();
            (0..100).for_each(|_| assert!(drain.as_mut().poll(&mut context).is_pending()));
            assert_eq!(backend.stats().held_bytes, 0);
        }
    };
    // The block's position in the file is reused only after several zones have been written.
    (0..100).for_each(&write);
    *before_read.lock().unwrap() = Some(Box::new(move || (100..=255).for_each(write)));

    let mut bytes = vec![0; 4096];
    backend.read(4096, &mut bytes).unwrap();

    assert!(bytes == [255; 4096], "{}", bytes[0]);
    assert!(backend.failure().borrow().is_none());
}

#[test]
fn blocks_rewritten_and_drained_while_they_are_read_are_read_whole() {
    const BLOCKS: u64 = 8;
    let disk = card::new();
    let options = BackendOptions { epoch_bytes_max: 8 << 10, ..BackendOptions::default() };
    let (backend, drain) = Backend::open(&card::env(&disk, 1), Path::new(PATH), options).unwrap();
    let thread = drain.spawn_thread().unwrap();
    backend.set_len(BLOCKS * 4096).unwrap();
    let done = Arc::new(AtomicBool::new(false));
    let writer = {
        let (backend, done) = (backend.clone(), done.clone());
        std::thread::spawn(move || {
            let mut round = 0_u64;
            while !done.load(Ordering::Relaxed) {
                round += 1;
                backend.write(round % BLOCKS * 4096, &[round as u8; 4096]).unwrap();
                std::thread::yield_now();
            }
        })
    };
    let mut bytes = vec![0; 4096];
    let mut reads = 0;
    // Most reads are served from memory, so continue until enough have come from the file.
    while backend.stats().blocks_read < 3_000 {
        reads += 1;
        backend.read(4096 * (1 + reads % (BLOCKS - 1)), &mut bytes).unwrap();
        assert!(bytes.iter().all(|byte| *byte == bytes[0]));
    }
    done.store(true, Ordering::Relaxed);
    writer.join().unwrap();
    backend.close().unwrap();
    thread.join().unwrap().unwrap();
}

#[test]
fn database_dropped_over_a_threaded_drain_is_durable_when_drop_returns() {
    let disk = card::new();
    let (backend, drain) =
        Backend::open(&card::env(&disk, 1), Path::new(PATH), BackendOptions::default()).unwrap();
    let thread = drain.spawn_thread().unwrap();
    let database = redb_over(backend).unwrap();
    commit(&database, Commit::None, &[(4, Some(vec![4; 100]))]).unwrap();
    drop(database);

    card::power_cut(&disk, 3);

    assert_eq!(open_and_read(&disk).unwrap(), Contents::from([(4, vec![4; 100])]));
    thread.join().unwrap().unwrap();
}

#[test]
fn dropped_drain_is_reported_to_waiters() {
    let disk = card::new();
    let (backend, drain) =
        Backend::open(&card::env(&disk, 1), Path::new(PATH), BackendOptions::default()).unwrap();
    backend.set_len(4096).unwrap();
    backend.write(0, &[1; 4096]).unwrap();
    backend.sync_data().unwrap();
    let waiting = backend.wait_durable(backend.epoch());

    drop(drain);

    let result = pin!(waiting).poll(&mut Context::from_waker(Waker::noop()));
    assert!(matches!(result, Poll::Ready(Err(BackendFailure::Abandoned))));
    assert!(backend.write(0, &[0; 4096]).is_err());
}
