/**
 * Workload in which handlers and clients emit events, while followers read them and a third server is killed
 * repeatedly.
 */
import { Effect, Exit, Layer, Random, Schema, Stream } from "effect"
import { DgenServer, Tenant } from "effect-dgen"
import * as Ranges from "../../../src/internal/base/encoding/tuple/ranges.ts"
import { Floors, getEventKeys } from "../../../src/internal/server/features/events/layout.ts"
import { withAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import type { World } from "../../../src/testing/Simulation.ts"
import { retryOnBackendError } from "./retry.ts"

const define = <const Name extends string>(name: Name, retention: { readonly eventRetention?: "5 seconds" }) => {
  class Feed extends DgenServer.Service<Feed>()(name, {
    hosted: true,
    state: Schema.Int,
    messages: { Count: DgenServer.cast() },
    events: Schema.String,
    ...retention
  }) {}
  const host = Feed.layerHost(Feed.behaviour({
    init: Effect.succeed(0),
    handlers: { Count: (_, count) => Effect.as(Feed.emitSelfTx(`count ${count}`), DgenServer.noReply(count + 1)) }
  }))
  return { host, open: (id: string) => Feed.client({ tuid: [id] }) }
}

const kept = define("Kept", {})
const trimmed = define("Trimmed", { eventRetention: "5 seconds" })

const LOGS = { kept: kept.open("kept"), killed: kept.open("killed"), trimmed: trimmed.open("trimmed") }

type Log = keyof typeof LOGS

/** The events that one follower has read without a `CursorExpired`, across restarts of its process. */
interface Run {
  readonly log: Log
  readonly entries: Array<{ readonly cursor: string; readonly event: string }>
}

export const makeObservations = () => ({ acknowledged: [] as Array<string>, runs: [] as Array<Run> })

export type Observations = ReturnType<typeof makeObservations>

const inTenant = <A, E, R>(effect: Effect.Effect<A, E, R>) =>
  effect.pipe(Effect.scoped, Effect.provide(Tenant.layer(["events"])), Effect.retry(retryOnBackendError))

export const host = inTenant(Layer.launch(Layer.merge(kept.host, trimmed.host)))

export const send = (observed: Observations, sender: string, count: number) =>
  inTenant(Effect.gen(function*() {
    const logs = yield* Effect.all(LOGS)
    for (let i = 0; i < count; i++) {
      const event = `${sender} ${i}`
      if (Exit.isSuccess(yield* Effect.exit(logs.kept.emit(event)))) observed.acknowledged.push(event)
      yield* Effect.forEach(Object.values(logs), (log) => Effect.exit(log.cast("Count")), { concurrency: "unbounded" })
      if (i % 5 === 4) yield* Effect.exit(logs.killed.kill)
      yield* Effect.sleep((yield* Random.next) * 1_500)
    }
  }))

/** Returns a process that follows every log twice. After a crash, it resumes from its last cursors. */
export const follow = (observed: Observations) => {
  const startRun = (log: Log) => observed.runs[observed.runs.push({ log, entries: [] }) - 1]!
  const followers = (["kept", "killed", "trimmed"] as const).flatMap((log) => [log, log]).map((log) => {
    let run = startRun(log)
    return Effect.flatMap(
      LOGS[log],
      ({ events }) =>
        Stream.suspend(() => events({ cursor: run.entries.at(-1)?.cursor })).pipe(
          Stream.runForEach((entry) => {
            run.entries.push(entry)
            return Effect.flatMap(Random.next, (random) => Effect.sleep(random < 0.1 ? 8_000 : 0))
          }),
          Effect.catchTag("CursorExpired", () => Effect.sync(() => void (run = startRun(log)))),
          Effect.forever
        )
    )
  })
  return inTenant(Effect.all(followers, { concurrency: "unbounded" }))
}

export const settle = (world: World) =>
  inTenant(Effect.gen(function*() {
    yield* world.stopFaults
    yield* Effect.sleep("5 minutes")
    const log = yield* LOGS.kept
    const leftovers = yield* Tenant.transact(withAttempt((tx) =>
      Effect.forEach(
        [Floors.in(tx.prefix, ["Kept"]).prefix, getEventKeys(tx.prefix, "Trimmed").order],
        (prefix) => tx.getRange(prefix, Ranges.endOf(prefix))
      )
    ))
    const events = (yield* Stream.runCollect(log.events({ follow: false }))).map(({ event }) => event)
    return { events, count: yield* log.state, leftovers: leftovers.flat().length }
  }))

/** Returns the violated invariants. */
export const check = (
  { acknowledged, runs }: Observations,
  { count = 0, events, leftovers }: Effect.Success<ReturnType<typeof settle>>
): ReadonlyArray<string> => {
  const problems: Array<string> = []
  if (new Set(events).size < events.length) problems.push("an event was appended twice")
  for (const event of acknowledged) if (!events.includes(event)) problems.push(`the event "${event}" was lost`)
  const counts = (texts: ReadonlyArray<string>) =>
    texts.flatMap((text) => text.startsWith("count") ? [Number(text.slice(6))] : [])
  if (counts(events).length !== count) problems.push(`${count} messages emitted ${counts(events).length} events`)
  if (leftovers > 0) problems.push(`${leftovers} rows of killed or expired events remain`)
  for (const { entries, log } of runs) {
    const seen = entries.map(({ event }) => event)
    if (log === "kept" && seen.join() !== events.join()) problems.push("a follower did not get exactly the log")
    // A kill resets the count, so a follower that passes a kill or skips an event sees a break.
    const numbers = counts(seen)
    if (numbers.some((number, index) => number !== numbers[0]! + index)) {
      problems.push(`a follower of the ${log} log got the counts ${numbers.join()}`)
    }
  }
  return problems
}
