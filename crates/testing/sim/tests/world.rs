//! Tests that the simulator's faults have exactly their documented effects on a process.

use atoll_model::NodeId;
use atoll_protocol::Time;
use atoll_sim::{
    Boot, Effect, EffectOf, Event, EventOf, FaultSchedule, Faults, NetworkConditions, Observation, Process, SimTime,
    Simulation, Trace,
};
use std::time::Duration;

/// A test process that sends numbers to node 1, stores each received number in the record `received`, and reports every
/// event.
struct EchoProcess {
    due: Option<Time>,
}

impl Process for EchoProcess {
    type Settings = ();
    type Message = u64;
    type Command = u64;
    type Report = String;

    fn start(boot: Boot<'_, ()>) -> (Self, Vec<EffectOf<Self>>) {
        let recovered = boot.disk.read("received").map(|bytes| bytes[0]);
        (EchoProcess { due: None }, vec![Effect::Report(format!("heard {recovered:?} before"))])
    }

    fn step(&mut self, now: Time, event: EventOf<Self>) -> Vec<EffectOf<Self>> {
        match event {
            // A multiple of 10 sets an alarm that many milliseconds ahead. Any other number is sent to node 1.
            Event::Command(number) if number.is_multiple_of(10) => {
                self.due = Some(Time(now.0 + number));
                vec![]
            }
            Event::Command(number) => vec![Effect::Send(NodeId(1), number)],
            Event::Message(from, number) => vec![
                Effect::Write("received".into(), vec![number as u8]),
                Effect::Sync(number),
                Effect::Report(format!("{number} from {from}")),
            ],
            Event::Refused(to, number) => vec![Effect::Report(format!("{number} refused by {to}"))],
            Event::Synced(number) => vec![Effect::Report(format!("{number} is durable"))],
            Event::SyncFailed(number) => vec![Effect::Report(format!("sync of {number} failed"))],
            Event::Alarm => {
                assert!(self.due.take().is_some_and(|due| due <= now), "the alarm fired before it was due");
                vec![Effect::Report("alarm".into())]
            }
        }
    }

    fn wake_at(&self) -> Option<Time> {
        self.due
    }
}

fn start_simulation(seed: u64, faults: Faults) -> Simulation<EchoProcess> {
    let mut simulation = Simulation::new(seed, faults, vec![(); 3], Trace::Off);
    while simulation.next_observation().is_some() {}
    simulation
}

/// Runs the simulation for `duration` and returns the reports with their timestamps.
fn run_for(simulation: &mut Simulation<EchoProcess>, duration: Duration) -> Vec<(SimTime, NodeId, String)> {
    let end = simulation.now() + duration;
    let mut reports = vec![];
    while simulation.step(end) {
        while let Some(observation) = simulation.next_observation() {
            if let Observation::Report(node, text) = observation {
                reports.push((simulation.now(), node, text));
            }
        }
    }
    reports
}

fn texts(reports: &[(SimTime, NodeId, String)]) -> Vec<&str> {
    reports.iter().map(|(_, _, text)| text.as_str()).collect()
}

/// Returns the numbers that were received from node 0.
fn numbers(reports: &[(SimTime, NodeId, String)]) -> Vec<u64> {
    reports.iter().filter_map(|(_, _, text)| text.strip_suffix(" from 0")?.parse().ok()).collect()
}

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn delivers_messages_once_and_completes_syncs_without_faults() {
    let mut simulation = start_simulation(1, Faults::none());
    simulation.send_command(NodeId(0), 7);
    let reports = run_for(&mut simulation, SECOND);
    assert_eq!(texts(&reports), ["7 from 0", "7 is durable"]);
    let network = NetworkConditions::healthy();
    let latency = reports[0].0 - SimTime(0);
    assert!(latency >= network.min_delay && latency <= network.max_delay, "{latency:?}");
}

#[test]
fn messages_are_lost_duplicated_and_reordered() {
    let network = NetworkConditions {
        loss_rate: 200,
        duplicate_rate: 200,
        straggler_rate: 200,
        max_straggler_delay: SECOND,
        ..NetworkConditions::healthy()
    };
    let mut simulation = start_simulation(2, Faults { network, ..Faults::none() });
    (0..1000).for_each(|number| simulation.send_command(NodeId(0), number * 10 + 1));
    let reports = run_for(&mut simulation, 3 * SECOND);
    let received = numbers(&reports);
    let mut distinct = received.clone();
    distinct.sort_unstable();
    distinct.dedup();
    assert!((700..900).contains(&distinct.len()), "{} of 1000 arrived", distinct.len());
    assert!((100..250).contains(&(received.len() - distinct.len())), "{} duplicates", received.len() - distinct.len());
    assert!(!received.is_sorted(), "no message was reordered");
}

#[test]
fn restart_loses_memory_but_retains_disk() {
    let mut simulation = start_simulation(3, Faults::none());
    simulation.send_command(NodeId(0), 7);
    run_for(&mut simulation, SECOND);
    simulation.send_command(NodeId(1), 50);
    run_for(&mut simulation, Duration::from_millis(1));
    simulation.crash(NodeId(1));
    assert!(!simulation.is_up(NodeId(1)));
    for number in 1..10 {
        simulation.send_command(NodeId(0), number);
    }
    let reports = run_for(&mut simulation, SECOND);
    assert!(reports.iter().all(|(_, node, text)| *node == NodeId(0) && text.ends_with("refused by 1")), "{reports:?}");
    assert!((1..9).contains(&reports.len()), "only some refused connections should be reported: {reports:?}");
    simulation.start(NodeId(1));
    simulation.send_command(NodeId(0), 9);
    let reports = run_for(&mut simulation, SECOND);
    assert_eq!(
        texts(&reports),
        ["heard Some(7) before", "9 from 0", "9 is durable"],
        "the previous incarnation's alarm should not fire"
    );
}

#[test]
fn crash_preserves_synced_writes_and_others_at_random() {
    let mut survived = 0;
    let mut lost = 0;
    for seed in 0..50 {
        let sync = Duration::from_millis(20);
        let mut simulation =
            start_simulation(seed, Faults { min_sync_duration: sync, max_sync_duration: sync, ..Faults::none() });
        simulation.send_command(NodeId(0), 7);
        run_for(&mut simulation, SECOND);
        simulation.send_command(NodeId(0), 9);
        assert_eq!(texts(&run_for(&mut simulation, Duration::from_millis(5))), ["9 from 0"]);
        simulation.crash(NodeId(1));
        simulation.start(NodeId(1));
        let mut reports = vec![];
        while let Some(observation) = simulation.next_observation() {
            reports.extend(matches!(observation, Observation::Report(..)).then_some(observation));
        }
        match &reports[..] {
            [Observation::Report(_, text)] if text == "heard Some(9) before" => survived += 1,
            [Observation::Report(_, text)] if text == "heard Some(7) before" => lost += 1,
            other => panic!("seed {seed}: {other:?}"),
        }
    }
    assert!(survived > 10 && lost > 10, "{survived} kept, {lost} lost");
}

#[test]
fn alarms_follow_drifting_local_clocks() {
    let mut simulation = start_simulation(4, Faults { max_drift_ppm: 300_000, ..Faults::none() });
    (0..3).for_each(|node| simulation.send_command(NodeId(node), 1000));
    let reports = run_for(&mut simulation, 2 * SECOND);
    assert_eq!(texts(&reports), ["alarm"; 3]);
    let first = reports[0].0;
    let last = reports[2].0;
    assert!(
        first >= SimTime(750_000) && last <= SimTime(1_450_000) && last - first > Duration::from_millis(20),
        "{reports:?}"
    );
}

#[test]
fn pause_delays_events_without_losing_them() {
    let schedule = FaultSchedule {
        mean_interval: Duration::from_millis(300),
        min_duration: Duration::from_millis(100),
        max_duration: Duration::from_millis(200),
    };
    let mut simulation = start_simulation(5, Faults { pauses: Some(schedule), ..Faults::none() });
    let mut reports = vec![];
    for number in 0..200 {
        simulation.send_command(NodeId(0), number * 10 + 1);
        reports.extend(run_for(&mut simulation, Duration::from_millis(10)));
    }
    simulation.heal();
    reports.extend(run_for(&mut simulation, SECOND));
    let mut received = numbers(&reports);
    received.sort_unstable();
    assert_eq!(received, (0..200).map(|number| number * 10 + 1).collect::<Vec<_>>());
    assert!(simulation.stats().pauses > 3, "{:?}", simulation.stats());
    let report_times: Vec<SimTime> = reports.iter().map(|(report_time, _, _)| *report_time).collect();
    let longest = report_times.windows(2).map(|pair| pair[1] - pair[0]).max();
    assert!(longest >= Some(Duration::from_millis(80)), "{longest:?}");
}

#[test]
fn postponed_alarm_does_not_fire_early() {
    let mut simulation = start_simulation(7, Faults::none());
    simulation.send_command(NodeId(0), 100);
    run_for(&mut simulation, Duration::from_millis(50));
    simulation.send_command(NodeId(0), 300);
    let reports = run_for(&mut simulation, SECOND);
    assert_eq!(texts(&reports), ["alarm"]);
    assert!(reports[0].0 >= SimTime(345_000), "{reports:?}");
}

/// Links can be cut independently of each other, and are restored eventually.
#[test]
fn links_are_cut_and_restored() {
    let schedule = FaultSchedule {
        mean_interval: Duration::from_millis(100),
        min_duration: Duration::from_millis(50),
        max_duration: Duration::from_millis(150),
    };
    let mut simulation = start_simulation(6, Faults { cuts: Some(schedule), ..Faults::none() });
    let mut reports = vec![];
    for number in 0..500 {
        simulation.send_command(NodeId(0), number * 10 + 1);
        simulation.send_command(NodeId(2), number * 10 + 2);
        reports.extend(run_for(&mut simulation, Duration::from_millis(10)));
    }
    let from = |node: u16| reports.iter().filter(|(_, _, text)| text.ends_with(&format!(" from {node}"))).count();
    assert!(from(0) > 100 && from(0) < 500 && from(2) > 100 && from(2) < 500, "{} and {}", from(0), from(2));
    assert_ne!(from(0), from(2), "one link can be cut while the other is not");
    simulation.heal();
    run_for(&mut simulation, SECOND);
    simulation.send_command(NodeId(0), 3);
    simulation.send_command(NodeId(2), 3);
    assert_eq!(run_for(&mut simulation, SECOND).len(), 4, "both arrive and are synced");
}

/// Runs the simulation for `duration` and returns the length of each outage.
fn outages(simulation: &mut Simulation<EchoProcess>, duration: Duration) -> Vec<Duration> {
    let end = simulation.now() + duration;
    let mut down = [None; 3];
    let mut outages = vec![];
    while simulation.step(end) {
        while let Some(observation) = simulation.next_observation() {
            match observation {
                Observation::Crashed(node) => down[usize::from(node.0)] = Some(simulation.now()),
                Observation::Started(node) => {
                    outages.extend(down[usize::from(node.0)].take().map(|since| simulation.now() - since));
                }
                Observation::Report(..) => {}
            }
        }
    }
    outages
}

fn frequent_fault(length: Duration) -> Option<FaultSchedule> {
    Some(FaultSchedule { mean_interval: Duration::from_millis(10), min_duration: length, max_duration: length })
}

#[test]
fn further_crashes_do_not_change_outage_duration() {
    let length = Duration::from_millis(500);
    let mut simulation = start_simulation(8, Faults { crashes: frequent_fault(length), ..Faults::none() });
    let outages = outages(&mut simulation, 20 * SECOND);
    assert!(outages.len() > 50, "{} outages", outages.len());
    assert_eq!(outages.into_iter().find(|outage| *outage != length), None);
}

#[test]
fn stale_restart_does_not_end_a_later_crash() {
    let mut simulation = start_simulation(9, Faults { crashes: frequent_fault(SECOND), ..Faults::none() });
    run_for(&mut simulation, Duration::from_millis(500));
    let down = simulation
        .node_ids()
        .find(|node| !simulation.is_up(*node))
        .expect("a node should be down after about 50 crash attempts");
    simulation.heal();
    assert!(simulation.is_up(down));
    simulation.crash(down);
    run_for(&mut simulation, 5 * SECOND);
    assert!(!simulation.is_up(down), "the node should not have been restarted");
}

#[test]
fn stopped_nodes_are_not_paused() {
    let mut simulation = start_simulation(10, Faults { pauses: frequent_fault(SECOND), ..Faults::none() });
    simulation.node_ids().for_each(|node| simulation.crash(node));
    run_for(&mut simulation, SECOND);
    assert_eq!(simulation.stats().pauses, 0);
    simulation.heal();
    simulation.send_command(NodeId(0), 7);
    assert!(texts(&run_for(&mut simulation, SECOND)).contains(&"7 from 0"), "a new process should not inherit a pause");
}

#[test]
fn a_node_is_never_cut_from_itself() {
    let faults = Faults { cuts: frequent_fault(SECOND), ..Faults::none() };
    let mut simulation = Simulation::<EchoProcess>::new(11, faults, vec![(); 2], Trace::Off);
    run_for(&mut simulation, SECOND);
    for number in 0..100 {
        simulation.send_command(NodeId(1), number * 10 + 1);
    }
    let arrived = texts(&run_for(&mut simulation, SECOND)).iter().filter(|text| text.ends_with(" from 1")).count();
    assert_eq!(arrived, 100);
    assert!(simulation.stats().cuts > 100, "{:?}", simulation.stats());
    let mut single_node = Simulation::<EchoProcess>::new(11, faults, vec![()], Trace::Off);
    run_for(&mut single_node, SECOND);
    assert_eq!(single_node.stats().cuts, 0, "there is nothing to cut");
}

/// A superseded alarm fires without effect and schedules no further alarm.
#[test]
fn superseded_alarms_are_not_rescheduled() {
    let mut simulation = start_simulation(12, Faults { max_drift_ppm: 0, ..Faults::none() });
    // Each alarm is due before the previous one.
    [500, 400, 300, 200, 100].iter().for_each(|number| simulation.send_command(NodeId(0), *number));
    assert_eq!(texts(&run_for(&mut simulation, Duration::from_millis(150))), ["alarm"]);
    simulation.send_command(NodeId(0), 1000);
    let end = simulation.now() + 2 * SECOND;
    let events = std::iter::from_fn(|| simulation.step(end).then_some(())).count();
    assert_eq!(events, 1 + 4 + 1, "expected the command, four superseded alarms and the real alarm");
}

#[test]
fn new_incarnation_gets_no_refusals_for_old_messages() {
    let mut simulation = start_simulation(13, Faults::none());
    simulation.crash(NodeId(1));
    (0..20).for_each(|number| simulation.send_command(NodeId(0), number * 10 + 1));
    run_for(&mut simulation, Duration::from_micros(100));
    simulation.crash(NodeId(0));
    simulation.start(NodeId(0));
    assert_eq!(texts(&run_for(&mut simulation, SECOND)), ["heard None before"]);
    assert_eq!(simulation.stats().lost, 20);
}
