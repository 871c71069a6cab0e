//! Runs the real commands against the simulated cluster.

use std::future::pending;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use super::boards::PowerCut;
use super::world::{Fault, World};
use crate::model::failure::Result;
use crate::model::protocol::VolumeTask;
use crate::model::state::VolumeClusterState;
use crate::operator::{ClusterAccess, ForgetCommand, Operator, StateRead};
use crate::rules::activity::INTERRUPT;
use crate::rules::old_copies::OldData;
use crate::rules::restore::command::{GenerationChoice, RestoreCommand};
use k3s_server_base::proto::etcdserverpb::TxnRequest;

/// The seconds for which a board is off after a power cut. A hold ends sooner.
const OUTAGE: i64 = 150;

struct Terminal<'a> {
    world: &'a mut World,
    /// The power cut that the next restore gets.
    cut: Option<PowerCut>,
    /// The board that it has hit, with the time of its return.
    outage: Option<(usize, i64)>,
    /// Returns whether the owner ends the command now.
    is_ended: fn(&World) -> bool,
}

impl ClusterAccess for Terminal<'_> {
    async fn read(&mut self, _: StateRead) -> Result<VolumeClusterState> {
        Ok(self.world.view())
    }

    async fn commit(&mut self, transaction: TxnRequest) -> Result<bool> {
        self.world.apply(transaction);
        Ok(true)
    }

    async fn wait(&mut self) {
        let world = &mut *self.world;
        if (self.is_ended)(world) {
            return pending().await;
        }
        if world.state.volumes.values().any(|volume| volume.is_held) {
            world.polls_with_hold += 1;
        }

        world.state.now += if self.outage.is_some() { 40 } else { 1 };
        if let Some((board, _)) = self.outage.take_if(|it| it.1 < world.state.now) {
            // The apps may have run meanwhile, and no pod shows that any more.
            world.are_apps_stopped = true;
            world.boot(board);
        }
        world.end_holds();
        world.run_apps();
        world.survey();
        if world
            .state
            .records
            .values()
            .flat_map(|it| &it.0.repositories)
            .any(|it| it.forgotten.is_some())
        {
            world.upkeep();
        }
        for board in 0..3 {
            let Some(job) = world.next_job(board) else { continue };
            if world.begins_endless_backup(board, &job) {
                continue;
            }
            if world.fails_before_verifying && job.task == VolumeTask::Verify {
                world.state.boards[board].is_up = false;
                continue;
            }
            let cut = self.cut.take_if(|_| matches!(job.task, VolumeTask::Restore(_)));
            world.work(board, job, cut);
            if cut.is_some() {
                world.state.boards[board].is_up = false;
                self.outage = Some((board, world.state.now + OUTAGE));
            }
        }
    }

    fn print(&mut self, line: &str) {
        self.world.log.push(format!("  {line}"));
        if self.world.follows_advice && line.contains(INTERRUPT) {
            self.world.busy_board = None;
            self.world.interruptions += 1;
        }
    }

    fn new_id(&mut self) -> u64 {
        self.world.unique().into()
    }
}

/// Runs the words after `k3s-server volume`, or a step of `member remove`.
pub fn run(world: &mut World, line: &str, cut: Option<PowerCut>) -> Result<()> {
    let Poll::Ready(result) = poll(world, line, cut, |_| false) else {
        unreachable!("the simulated cluster never blocks")
    };
    world.log.push(format!("  {result:?}"));
    world.are_apps_stopped = false;
    result
}

/// Runs a command, and ends it as Ctrl-C does.
pub fn run_until(world: &mut World, line: &str, is_ended: fn(&World) -> bool) {
    assert!(poll(world, line, None, is_ended).is_pending(), "{}", world.log.join("\n"));
}

fn poll(
    world: &mut World,
    line: &str,
    cut: Option<PowerCut>,
    is_ended: fn(&World) -> bool,
) -> Poll<Result<()>> {
    world.log.push(format!("$ {line}"));
    let words: Vec<_> = line.split(' ').collect();
    let value = |flag| Some(words[words.iter().position(|it| *it == flag)? + 1].to_owned());
    let command = RestoreCommand {
        claim: words.get(1).filter(|it| !it.starts_with('-')).map(|it| (*it).to_owned()),
        namespace: value("--namespace"),
        only: value("--only").iter().flat_map(|it| it.split(',')).map(str::to_owned).collect(),
        sources: value("--sources")
            .iter()
            .flat_map(|list| list.split(',').filter_map(|pair| pair.split_once('=')))
            .map(|(volume, source)| (volume.to_owned(), source.to_owned()))
            .collect(),
        from_node: value("--from-node"),
        to: value("--to"),
        at: value("--at").map(|at| match at.strip_prefix("id:") {
            Some(id) => GenerationChoice::Id(u32::from_str_radix(id, 16).unwrap()),
            None => GenerationChoice::Number(at.parse().unwrap()),
        }),
        from: value("--from"),
        directory: value("--use")
            .and_then(|it| it.split_once(':').map(|it| (it.0.into(), it.1.into()))),
        is_alone: words.contains(&"--alone") || world.fault == Some(Fault::ClaimsAlone),
        may_restart: words.contains(&"--restart"),
        is_dry_run: false,
    };
    let running = async {
        let mut operator = Operator::new(Terminal { world, cut, outage: None, is_ended });
        match words[0] {
            "restore" => operator.restore(&command).await,
            "backup" => operator.backup(command.claim.as_deref(), words.contains(&"--force")).await,
            "prepare-last-copy" => operator.prepare_last_copy(&[words[1].to_owned()]).await,
            "cancel-last-copy" => operator.cancel_last_copy(&[words[1].to_owned()]).await,
            "dismiss" => operator.dismiss(&command).await.map(drop),
            "release" => operator.release(command.namespace.as_deref()).await,
            "forget" => {
                let at = value("--at").map(|at| at.parse().unwrap());
                let all = operator.plan_forget(&ForgetCommand { claim: command.claim, at }).await?;
                for copy in &all {
                    let OldData::Generations(_, ids) = &copy.data else { continue };
                    world.forgotten.extend(ids.clone());
                }
                Operator::new(Terminal { world, cut, outage: None, is_ended }).forget(&all).await
            }
            other => panic!("the simulation lacks the command {other}"),
        }
    };
    pin!(running).poll(&mut Context::from_waker(Waker::noop()))
}
