/** Runs the soak workload and its checks on a cluster of five processes that are killed, frozen and reconfigured. */
import { assert, beforeEach, describe, it } from "@effect/vitest"
import { Effect, Logger } from "effect"
import { skipUnless } from "../../support/skipUnless.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { until } from "../../support/until.ts"
import { soakUnderStoreFaults } from "../../system/soak/soak.ts"
import { type Cluster, scopedCluster, whyNoOwnCluster } from "./throwawayCluster.ts"

beforeEach(({ skip }) => {
  skipUnless("signals")
  skip(whyNoOwnCluster() !== undefined, whyNoOwnCluster())
})

type Fault = (cluster: Cluster, awaitProgress: Effect.Effect<void>) => Effect.Effect<void>

/** The application must go on while the process is dead. */
const kill = (index: number): Fault =>
  Effect.fnUntraced(function*({ servers }, awaitProgress) {
    yield* Effect.promise(servers[index]!.kill)
    yield* awaitProgress
    servers[index]!.start()
  })

/** The process returns only after the cluster has gone on without it, and still believes that it has its roles. */
const freeze = (index: number): Fault =>
  Effect.fnUntraced(function*({ servers }, awaitProgress) {
    servers[index]!.signal("SIGSTOP")
    yield* awaitProgress
    servers[index]!.signal("SIGCONT")
  })

const killAll: Fault = Effect.fnUntraced(function*(cluster) {
  yield* Effect.promise(cluster.kill)
  cluster.start()
})

const changeCoordinators = (...indexes: ReadonlyArray<number>): Fault => ({ command, servers }) => {
  const addresses = indexes.map((index) => servers[index]!.address)
  return Effect.asVoid(Effect.promise(() => command(`coordinators ${addresses.join(" ")}`)))
}

/** Each process is killed once and frozen once, and finally all are killed together. */
const FAULTS: ReadonlyArray<Fault> = [
  kill(0),
  freeze(1),
  kill(2),
  changeCoordinators(2, 3, 4),
  freeze(3),
  kill(4),
  freeze(0),
  changeCoordinators(0, 1, 4),
  kill(1),
  freeze(2),
  kill(3),
  changeCoordinators(1, 2, 3),
  freeze(4),
  killAll
]

/** Waits until the cluster reports that it can lose a process. Otherwise, a lack of progress would be its own. */
const awaitFaultTolerance = ({ command }: Cluster) =>
  until(
    Effect.promise(() => command("status json")).pipe(
      Effect.map((output) => JSON.parse(output.slice(output.indexOf("{"))).cluster.fault_tolerance),
      Effect.delay("500 millis")
    ),
    (tolerance) => tolerance?.max_zone_failures_without_losing_availability >= 1
  )

describe("FoundationDbBackend on five processes with double redundancy", () => {
  it.live(
    "a bank loses nothing, repeats nothing and goes on through 14 kills, freezes and changes of coordinators",
    () =>
      Effect.gen(function*() {
        const cluster = yield* scopedCluster({ processes: 5, redundancy: "double" })
        const report = yield* soakUnderStoreFaults(
          { store: cluster.clusterFile, folder: temporaryFolder() },
          Effect.fnUntraced(function*(awaitProgress) {
            for (const fault of FAULTS) {
              yield* awaitFaultTolerance(cluster)
              yield* fault(cluster, awaitProgress)
              yield* awaitProgress
            }
          })
        )
        assert.isEmpty(report.problems, report.problems.join("\n"))
      }).pipe(Effect.provide(Logger.layer([]))),
    900_000
  )
})
