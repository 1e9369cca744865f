/** Hosted servers: what very many that sleep cost, what waking them costs, and whether those that never rest leave a place. */
import { Effect, Layer, Logger, Schema } from "effect"
import { DgenServer, Tenant } from "effect-dgen"
import { ServerKeys } from "../src/internal/server/storage/layout.ts"
import { CurrentAttempt } from "../src/internal/transaction/service.ts"
import { CurrentTenant } from "../src/internal/tenant/service.ts"
import { printLoopStats, monitorIdle, monitorLoop } from "./idle.ts"
import { options } from "./support.ts"

const MANY = 10_000
const HOT = 64

/** Servers that exist before the host starts. */
const EXISTING = Number(options.existing)

/** Servers that one transaction writes. */
const SERVERS_PER_TRANSACTION = 2_000

const IDLE_MILLIS = 20_000

class Target extends DgenServer.Service<Target>()("Target", {
  state: Schema.Struct({ count: Schema.Int }),
  hosted: true,
  messages: {
    Note: DgenServer.cast({ payload: Schema.String }),
    Crash: DgenServer.cast(),
    /** Sends itself another one, as long as it may. */
    Spin: DgenServer.cast()
  }
}) {}

/** What was handled, by what was sent, and who waits for it. */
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
        ? Effect.as(Effect.orDie(Target.castSelfTx("Spin")), DgenServer.noReply({ count: state.count + 1 }))
        : DgenServer.noReply(state)
  }
})

const host = Layer.build(Layer.fresh(Target.layerHost(behaviour, { concurrency: HOT })))

const makeTuid = (group: string, i: number) => [group, i]

const clients = (group: string, count: number) =>
  Effect.forEach(Array.from({ length: count }, (_, i) => i), (i) => Target.client({ tuid: makeTuid(group, i) }))

/** Runs what sends `count` notes of a kind, and ends when they are handled; in milliseconds. */
const timeUntilHandled = <A, E, R>(kind: string, count: number, send: Effect.Effect<A, E, R>, due = 0) =>
  Effect.gen(function*() {
    const done = Effect.callback<void>((resume) => {
      Object.assign(progress, { kind, count: 0, target: count, early: 0, due, reached: () => resume(Effect.void) })
    })
    const start = performance.now()
    yield* Effect.all([done, send], { concurrency: "unbounded" })
    return performance.now() - start
  })

/** A note to each of many servers, or so many to few. */
const sendNotes = (group: string, servers: number, kind: string, count = MANY) =>
  Effect.gen(function*() {
    const all = yield* clients(group, servers)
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

/** Writes servers as they are at rest, with the rows of one that is. */
const writeServers = (count: number) =>
  Effect.gen(function*() {
    const { prefix } = yield* CurrentTenant
    const [model] = yield* clients("model", 1)
    yield* Effect.scoped(Effect.andThen(host, Effect.andThen(sendNotes("model", 1, "model", 1), Effect.sleep(500))))
    const existingKeys = (i: number) => new ServerKeys(prefix, makeTuid("existing", i), { name: "Target", hosted: true })
    const modelKeys = new ServerKeys(prefix, makeTuid("model", 0), { name: "Target", hosted: true })
    const rows = yield* Tenant.transact(
      Effect.flatMap(CurrentAttempt, (tx) =>
        tx.getRange(modelKeys.prefix, Buffer.concat([modelKeys.prefix, Uint8Array.of(255)])))
    )
    for (let from = 0; from < count; from += SERVERS_PER_TRANSACTION) {
      yield* Tenant.transact(Effect.map(CurrentAttempt, (tx) => {
        for (let i = from; i < Math.min(count, from + SERVERS_PER_TRANSACTION); i++) {
          const keys = existingKeys(i)
          for (const { key, value } of rows) {
            tx.set(Buffer.concat([keys.prefix, key.subarray(modelKeys.prefix.length)]), value)
          }
          tx.set(keys.ref.listKey, new Uint8Array(0))
        }
      }))
    }
    return model
  })

/** Writes so many servers, and succeeds with what has a new host wake some that are spread among them. */
export const makeActivationRound = (count: number, activated: number) =>
  Effect.gen(function*() {
    yield* writeServers(count)
    const all = yield* Effect.forEach(
      Array.from({ length: activated }, (_, i) => Math.floor(i * count / activated)),
      (i) => Target.client({ tuid: makeTuid("existing", i) })
    )
    const send = Effect.forEach(all, (client) => client.cast("Note", "among"), { concurrency: 256, discard: true })
    return Effect.scoped(Effect.andThen(host, timeUntilHandled("among", activated, send)))
  })

const memory = Effect.sync(() => {
  globalThis.gc?.()
  return process.memoryUsage().rss / 1e6
})

/** A host among very many servers. */
const existing = Effect.gen(function*() {
  const start = performance.now()
  yield* writeServers(EXISTING)
  printLine(`${EXISTING} servers written`, `${((performance.now() - start) / 1_000).toFixed(0)} s`)
  const before = yield* memory
  const hostStart = performance.now()
  yield* host
  yield* sendNotes("awake", 1, "first", 1)
  printLine("a host starts, and handles a message", `${(performance.now() - hostStart).toFixed(0)} ms`)
  printLine("memory taken by it", `${((yield* memory) - before).toFixed(0)} MB`)
  yield* Effect.sleep(1_000)
  printLoopStats("idle", yield* monitorIdle(IDLE_MILLIS))
})

/** Waking many, against sending as much to few that are awake. */
const activation = Effect.gen(function*() {
  yield* host
  yield* sendNotes("hot", HOT, "warm", 2_000)
  const active = yield* monitorLoop(sendNotes("hot", HOT, "awake"))
  const inactive = yield* monitorLoop(sendNotes("sleeping", MANY, "sleeping"))
  // what a process computed is steadier than the time where others use the machine
  const [activeCpu, inactiveCpu] = [active, inactive].map(({ core, millis }) => core * millis)
  printLine(
    `${MANY} casts to ${HOT} awake servers`,
    `${active.value.toFixed(0)} ms, ${activeCpu!.toFixed(0)} of them computing`
  )
  printLine(
    `one each to ${MANY} sleeping ones`,
    `${inactive.value.toFixed(0)} ms, ${inactiveCpu!.toFixed(0)} computing: ` +
      `${(active.value / inactive.value).toFixed(2)} x the rate, by computing ${(activeCpu! / inactiveCpu!).toFixed(2)} x`
  )
  printLoopStats("", inactive)
})

const timers = Effect.gen(function*() {
  yield* host
  const all = yield* clients("timed", MANY)
  const due = Math.ceil(Date.now() / 1_000) * 1_000 + 8_000
  yield* Effect.forEach(all, (client, i) => client.castLater("Note", "timed", { at: due + (i * 7_919) % 1_000 }), {
    concurrency: 256,
    discard: true
  })
  yield* Effect.sleep(Math.max(0, due - 200 - Date.now()))
  const fired = yield* monitorLoop(timeUntilHandled("timed", MANY, Effect.void, due))
  printLine(
    `timers of ${MANY} servers, due in one second`,
    `after the first: all handled ${((Date.now() - due) / 1_000).toFixed(2)} s, ` +
      `${progress.early} early`
  )
  printLoopStats("", fired)
})

const fairness = Effect.gen(function*() {
  yield* host
  const baseline = yield* sendNotes("fair", MANY, "alone")
  progress.spinning = true
  yield* Effect.forEach(yield* clients("spinning", HOT), (client) => client.cast("Spin"), { discard: true })
  const contended = yield* sendNotes("fair", MANY, "beside")
  progress.spinning = false
  printLine(`${MANY} servers with a message each, alone`, `${baseline.toFixed(0)} ms`)
  printLine(`beside ${HOT} that never rest`, `${contended.toFixed(0)} ms: ${(contended / baseline).toFixed(2)} x`)
  yield* Effect.forEach(yield* clients("crashing", MANY), (client) => client.cast("Crash"), {
    concurrency: 256,
    discard: true
  })
  const afterCrashes = yield* sendNotes("fair", 1_000, "behind", 1_000)
  printLine(`1,000 casts behind ${MANY} servers that crash`, `${afterCrashes.toFixed(0)} ms`)
})

export const hosting = Effect.gen(function*() {
  console.log("\nhosted servers")
  for (const [name, part] of Object.entries({ existing, waking: activation, timers, fairness })) {
    if (options.part === undefined || options.part === name) yield* Effect.scoped(part as typeof timers)
  }
}).pipe(Effect.provide(Logger.layer([])))
