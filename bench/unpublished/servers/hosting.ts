/** Measures hosted servers: the cost of many inactive servers, activation, timers and scheduling fairness. */
import { Effect, Layer, Logger, Schema } from "effect"
import { DgenServer, Tenant } from "effect-dgen"
import { ServerList } from "../../../src/internal/queue/readyIndex.ts"
import { ServerKeys } from "../../../src/internal/server/storage/layout.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { CurrentAttempt } from "../../../src/internal/store/transaction/service.ts"
import { monitorIdle, monitorLoop, printLoopStats } from "./idle.ts"
import { options } from "./support.ts"

/** Number of casts, servers or timers in one measurement. */
const LOAD_SIZE = 10_000
const ACTIVE_SERVERS = 64

/** Number of servers that exist before the host starts. */
const EXISTING_SERVERS = Number(options.existing)

/** Number of servers written per transaction. */
const SERVERS_PER_TRANSACTION = 2_000

const IDLE_MILLIS = 20_000

class Target extends DgenServer.Service<Target>()("Target", {
  state: Schema.Struct({ count: Schema.Int }),
  hosted: true,
  messages: {
    Note: DgenServer.cast({ payload: Schema.String }),
    Crash: DgenServer.cast(),
    /** Casts another `Spin` to the same server while `progress.spinning` is set. */
    Spin: DgenServer.cast()
  }
}) {}

/** Counts the handled notes of the current kind. `reached` is called when `count` reaches `target`. */
const progress = { kind: "", count: 0, target: Infinity, early: 0, due: 0, reached: () => {}, spinning: false }

const behaviour = Target.behaviour({
  init: Effect.succeed({ count: 0 }),
  handlers: {
    Note: (kind, state) => {
      if (kind === progress.kind) {
        if (Date.now() < progress.due) progress.early++
        if (++progress.count === progress.target) progress.reached()
      }
      return DgenServer.noReply({ count: state.count + 1 })
    },
    Crash: () => Effect.die(new Error("crash")),
    Spin: (_, state) =>
      progress.spinning
        ? Effect.as(Target.castSelfTx("Spin"), DgenServer.noReply({ count: state.count + 1 }))
        : DgenServer.noReply(state)
  }
})

const host = Layer.build(Layer.fresh(Target.layerHost(behaviour, { concurrency: ACTIVE_SERVERS })))

const makeTuid = (group: string, i: number) => [group, i]

const makeClients = (group: string, count: number) =>
  Effect.forEach(Array.from({ length: count }, (_, i) => i), (i) => Target.client({ tuid: makeTuid(group, i) }))

/** Runs `send` and returns the time in milliseconds until `count` notes of the given kind are handled. */
const timeUntilHandled = <A, E, R>(kind: string, count: number, send: Effect.Effect<A, E, R>, due = 0) =>
  Effect.gen(function*() {
    const done = Effect.callback<void>((resume) => {
      Object.assign(progress, { kind, count: 0, target: count, early: 0, due, reached: () => resume(Effect.void) })
    })
    const start = performance.now()
    yield* Effect.all([done, send], { concurrency: "unbounded" })
    return performance.now() - start
  })

/** Sends `count` notes round-robin to `servers` servers, and returns the time until all are handled. */
const sendNotes = (group: string, servers: number, kind: string, count = LOAD_SIZE) =>
  Effect.gen(function*() {
    const all = yield* makeClients(group, servers)
    return yield* timeUntilHandled(
      kind,
      count,
      Effect.forEach(Array.from({ length: count }, (_, i) => i), (i) => all[i % servers]!.cast("Note", kind), {
        concurrency: 256,
        discard: true
      })
    )
  })

const printLine = (name: string, text: string) => console.log(`${name.padEnd(56)}${text}`)

/** Creates `count` inactive servers by copying the rows of one model server. */
const writeServers = (count: number) =>
  Effect.gen(function*() {
    const { prefix } = yield* CurrentTenant
    const [model] = yield* makeClients("model", 1)
    yield* Effect.scoped(Effect.andThen(host, Effect.andThen(sendNotes("model", 1, "model", 1), Effect.sleep(500))))
    const existingKeys = (i: number) =>
      new ServerKeys(prefix, makeTuid("existing", i), { name: "Target", hosted: true })
    const modelKeys = new ServerKeys(prefix, makeTuid("model", 0), { name: "Target", hosted: true })
    const rows = yield* Tenant.transact(
      Effect.flatMap(
        CurrentAttempt,
        (tx) => tx.getRange(modelKeys.prefix, Buffer.concat([modelKeys.prefix, Uint8Array.of(255)]))
      )
    )
    for (let from = 0; from < count; from += SERVERS_PER_TRANSACTION) {
      yield* Tenant.transact(Effect.map(CurrentAttempt, (tx) => {
        for (let i = from; i < Math.min(count, from + SERVERS_PER_TRANSACTION); i++) {
          const keys = existingKeys(i)
          for (const { key, value } of rows) {
            tx.set(Buffer.concat([keys.prefix, key.subarray(modelKeys.prefix.length)]), value)
          }
          ServerList.of(keys.ref.indexes).set(tx, [keys.tuid], null)
        }
      }))
    }
    return model
  })

/** Creates `count` servers. Returns an effect that times how long a new host takes to activate `activated` of them. */
export const makeActivationRound = (count: number, activated: number) =>
  Effect.gen(function*() {
    yield* writeServers(count)
    const all = yield* Effect.forEach(
      Array.from({ length: activated }, (_, i) => Math.floor(i * count / activated)),
      (i) => Target.client({ tuid: makeTuid("existing", i) })
    )
    const send = Effect.forEach(all, (client) => client.cast("Note", "activate"), { concurrency: 256, discard: true })
    return Effect.scoped(Effect.andThen(host, timeUntilHandled("activate", activated, send)))
  })

const measureMemoryMb = Effect.sync(() => {
  globalThis.gc?.()
  return process.memoryUsage().rss / 1e6
})

/** Measures host startup and idle cost with a large number of stored servers. */
const existing = Effect.gen(function*() {
  const start = performance.now()
  yield* writeServers(EXISTING_SERVERS)
  printLine(`${EXISTING_SERVERS} servers written`, `${((performance.now() - start) / 1_000).toFixed(0)} s`)
  const before = yield* measureMemoryMb
  const hostStart = performance.now()
  yield* host
  yield* sendNotes("active", 1, "first", 1)
  printLine("host startup and first message", `${(performance.now() - hostStart).toFixed(0)} ms`)
  printLine("memory used by the host", `${((yield* measureMemoryMb) - before).toFixed(0)} MB`)
  yield* Effect.sleep(1_000)
  printLoopStats("idle", yield* monitorIdle(IDLE_MILLIS))
})

/** Compares activating many servers with sending the same number of casts to a few active servers. */
const activation = Effect.gen(function*() {
  yield* host
  yield* sendNotes("hot", ACTIVE_SERVERS, "warm", 2_000)
  const active = yield* monitorLoop(sendNotes("hot", ACTIVE_SERVERS, "active"))
  const inactive = yield* monitorLoop(sendNotes("inactive", LOAD_SIZE, "inactive"))
  // CPU time is more stable than elapsed time on a shared machine.
  const [activeCpu, inactiveCpu] = [active, inactive].map(({ core, millis }) => core * millis)
  printLine(
    `${LOAD_SIZE} casts to ${ACTIVE_SERVERS} active servers`,
    `${active.value.toFixed(0)} ms, ${activeCpu!.toFixed(0)} ms CPU`
  )
  printLine(
    `one cast each to ${LOAD_SIZE} inactive servers`,
    `${inactive.value.toFixed(0)} ms, ${inactiveCpu!.toFixed(0)} ms CPU: ` +
      `${(active.value / inactive.value).toFixed(2)} x rate by elapsed time, ${
        (activeCpu! / inactiveCpu!).toFixed(2)
      } x by CPU time`
  )
  printLoopStats("", inactive)
})

const timers = Effect.gen(function*() {
  yield* host
  const all = yield* makeClients("timed", LOAD_SIZE)
  const due = Math.ceil(Date.now() / 1_000) * 1_000 + 8_000
  yield* Effect.forEach(all, (client, i) => client.castLater("Note", "timed", { at: due + (i * 7_919) % 1_000 }), {
    concurrency: 256,
    discard: true
  })
  yield* Effect.sleep(Math.max(0, due - 200 - Date.now()))
  const fired = yield* monitorLoop(timeUntilHandled("timed", LOAD_SIZE, Effect.void, due))
  printLine(
    `timers of ${LOAD_SIZE} servers, due within one second`,
    `all handled ${((Date.now() - due) / 1_000).toFixed(2)} s after the first was due, ` +
      `${progress.early} early`
  )
  printLoopStats("", fired)
})

const fairness = Effect.gen(function*() {
  yield* host
  const baseline = yield* sendNotes("fair", LOAD_SIZE, "baseline")
  progress.spinning = true
  yield* Effect.forEach(yield* makeClients("spinning", ACTIVE_SERVERS), (client) => client.cast("Spin"), {
    discard: true
  })
  const contended = yield* sendNotes("fair", LOAD_SIZE, "contended")
  progress.spinning = false
  printLine(`${LOAD_SIZE} servers with one message each`, `${baseline.toFixed(0)} ms`)
  printLine(
    `the same with ${ACTIVE_SERVERS} always-busy servers`,
    `${contended.toFixed(0)} ms: ${(contended / baseline).toFixed(2)} x`
  )
  yield* Effect.forEach(yield* makeClients("crashing", LOAD_SIZE), (client) => client.cast("Crash"), {
    concurrency: 256,
    discard: true
  })
  const afterCrashes = yield* sendNotes("fair", 1_000, "afterCrashes", 1_000)
  printLine(`1,000 casts after ${LOAD_SIZE} crashing servers`, `${afterCrashes.toFixed(0)} ms`)
})

export const hosting = Effect.gen(function*() {
  console.log("\nhosted servers")
  for (const [name, part] of Object.entries({ existing, activation, timers, fairness })) {
    if (options.part === undefined || options.part === name) yield* Effect.scoped(part as typeof timers)
  }
}).pipe(Effect.provide(Logger.layer([])))
