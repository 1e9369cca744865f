/** The faults of the chaos test. The processes must recover after each one. */
import { Effect } from "effect"
import type { SeededRandom } from "../../../../src/internal/backend/memory/simulation/random.ts"
import type { Proxy } from "../proxy.ts"
import type { Deployment, Slot } from "./deployment.ts"

export type Fault = (deployment: Deployment, random: SeededRandom) => Effect.Effect<void>

/** Longer than the two shorter call timeouts plus their slack, than a lease, and than a host's heartbeat timeout. */
const OUTAGE_MILLIS = 3_000

const pick = <A>(items: ReadonlyArray<A>, random: SeededRandom): A => items[random.between(0, items.length - 1)]!

/** A fault of the network of one process, or of all processes. */
const onNetwork =
  (inject: (proxy: Proxy, random: SeededRandom, deployment: Deployment) => Effect.Effect<unknown>): Fault =>
  (deployment, random) =>
    Effect.forEach(
      random.chance(0.5) ? deployment.slots : [pick(deployment.slots, random)],
      ({ proxy }) => inject(proxy, random, deployment),
      { concurrency: "unbounded", discard: true }
    )

const during = (millis: number, begin: () => void, end: () => void) =>
  Effect.andThen(Effect.sync(begin), Effect.delay(Effect.sync(end), millis))

export const NETWORK_FAULTS: Readonly<Record<string, Fault>> = {
  "delay": onNetwork((proxy, random) =>
    during(1_500, () => proxy.delay(random.between(20, 300)), () => proxy.delay(0))
  ),
  // The server executes the requests, so the commits among them are applied without an acknowledgement.
  "lose responses, then drop": onNetwork((proxy) =>
    Effect.replicateEffect(
      Effect.delay(
        during(150, () => proxy.connections().forEach((connection) => connection.silence("responses")), proxy.drop),
        300
      ),
      4
    )
  ),
  "refuse": onNetwork((proxy) => during(OUTAGE_MILLIS, proxy.refuse, () => proxy.resume("new"))),
  // What the processes sent in the meantime arrives late. This also resumes connections that another fault has silenced.
  "silence, then deliver": onNetwork((proxy) => during(OUTAGE_MILLIS, () => proxy.silence("all"), proxy.resume)),
  "silence the open connections": onNetwork((proxy, _, { silenceOpen }) => silenceOpen(proxy))
}

const replaceHost = (end: (slot: Slot) => void): Fault =>
  Effect.fnUntraced(function*({ slots, waitUntil }, random) {
    const slot = pick(slots.filter(({ role }) => role === "host"), random)
    end(slot)
    yield* waitUntil("the host has exited", () => slot.hasExited)
    slot.start()
  })

const restart = (how: "end" | "kill"): Fault => ({ primary }, random) =>
  Effect.andThen(
    Effect.promise(primary()[how]),
    Effect.delay(Effect.promise(primary().start), random.between(0, 1_000))
  )

const failOver: Fault = Effect.fnUntraced(function*(deployment, random) {
  const proxies = deployment.slots.map(({ proxy }) => proxy)
  // A machine that has lost power does not close its connections.
  if (random.chance(0.5)) yield* Effect.forEach(proxies, deployment.silenceOpen)
  yield* deployment.failOver
})

const END_WAITING_SESSIONS = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"

export const MACHINE_FAULTS: Readonly<Record<string, Fault>> = {
  "restart PostgreSQL": restart("end"),
  "kill and restart PostgreSQL": restart("kill"),
  "fail over": failOver,
  // Ending a session that waits for the standby makes its commit visible, although the failover then loses that commit.
  "lose the standby's connection, end the sessions, then fail over": Effect.fnUntraced(function*(deployment, random) {
    yield* Effect.promise(deployment.standby().disconnect)
    const endSessions = Effect.promise(() => deployment.primary().run(END_WAITING_SESSIONS))
    yield* Effect.replicateEffect(Effect.delay(endSessions, 100), 12)
    if (random.chance(0.5)) yield* restart("kill")(deployment, random)
    yield* Effect.delay(failOver(deployment, random), 500)
  }),
  "kill a host": replaceHost((slot) => slot.kill()),
  "stop a host": replaceHost((slot) => slot.send("close"))
}
