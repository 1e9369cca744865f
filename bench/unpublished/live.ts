/**
 * Measures subscriptions with two processes: `npm run bench -- live [store...]`. The stores are those of `fleet`.
 * A child process hosts the servers and changes them. This process subscribes.
 */
import { Deferred, Effect, Layer, ManagedRuntime, Schema, Stream } from "effect"
import { Backend, DgenServer, Tenant } from "effect-dgen"
import { fork } from "node:child_process"
import { once } from "node:events"
import * as os from "node:os"
import { parseArgs } from "node:util"
import { backendOf } from "../support/library.ts"
import { nowMillis } from "../support/load.ts"
import { median } from "../support/median.ts"
import { forEachStore, type Store, uniqueName } from "../support/stores.ts"

const SAMPLES = 250
const SUBSCRIPTIONS = 10_000

const { positionals, values: options } = parseArgs({
  allowPositionals: true,
  options: {
    /** Time for which the idle subscriptions are observed. */
    "idle-seconds": { type: "string", default: "10" },
    /** Set in the child process, whose arguments are the store and the tenant. */
    host: { type: "boolean" }
  }
})

class Counter extends DgenServer.Service<Counter>()("Counter", {
  hosted: true,
  state: Schema.Struct({ count: Schema.Int }),
  messages: { Add: DgenServer.call({ success: Schema.Int }) }
}) {}

const counter = (server: number) => Counter.client({ tuid: [server] })

/** Calls to make: `count` to each of `servers` servers from `first` on. */
interface Changes {
  readonly first: number
  readonly servers: number
  readonly count: number
}

/** Each count that a call has produced, and when the call was acknowledged. */
type Commits = ReadonlyArray<readonly [count: number, atMillis: number]>

const runHost = async (store: string, tenant: string) => {
  const host = Counter.layerHost(Counter.behaviour({
    init: Effect.succeed({ count: 0 }),
    handlers: { Add: (_, { count }) => DgenServer.reply(count + 1, { count: count + 1 }) }
  }))
  const runtime = ManagedRuntime.make(Layer.provideMerge(host, Layer.provide(Tenant.layer([tenant]), backendOf(store))))
  const change = ({ count, first, servers }: Changes) =>
    Effect.forEach(
      Array.from({ length: servers }, (_, n) => first + n),
      (server) =>
        Effect.flatMap(counter(server), ({ call }) =>
          Effect.replicateEffect(
            Effect.map(call("Add", { timeout: "1 minute" }), (value) => [value, nowMillis()]),
            count
          )),
      {
        concurrency: 256
      }
    )
  await runtime.runPromise(Effect.void)
  process.on("message", async (changes: Changes) => process.send!((await runtime.runPromise(change(changes))).flat()))
  process.once("disconnect", () => runtime.dispose().then(() => process.exit()))
  process.send!([])
}

type Change = (changes: Changes) => Effect.Effect<Commits>

/** Subscribes to a server. `reached` returns when the subscriber first had at least a count. */
const subscribe = Effect.fnUntraced(function*(server: number) {
  const seenAt: Array<number> = []
  let emitted = Deferred.makeUnsafe<void>()
  yield* Effect.forkScoped(Stream.runForEach((yield* counter(server)).changes, (state) => {
    while (seenAt.length <= (state?.count ?? 0)) seenAt.push(nowMillis())
    const previous = emitted
    emitted = Deferred.makeUnsafe()
    return Deferred.succeed(previous, undefined)
  }))
  const reached = (count: number): Effect.Effect<number> =>
    Effect.suspend(() =>
      count < seenAt.length ? Effect.succeed(seenAt[count]!) : Effect.andThen(Deferred.await(emitted), reached(count))
    )
  yield* reached(0)
  return reached
})

const print = (title: string, value: string) => console.log(`  ${title.padEnd(62)}${value}`)

/** The first half of the samples warms up. */
const medianOf = (samples: ReadonlyArray<number>) => median(samples.slice(samples.length / 2))

const measureLatency = Effect.fnUntraced(function*(change: Change) {
  const { call } = yield* counter(-1)
  const timeCall = Effect.flatMap(Effect.sync(nowMillis), (start) => Effect.map(call("Add"), () => nowMillis() - start))
  const queued = medianOf(yield* Effect.replicateEffect(timeCall, 2 * SAMPLES))
  print("queued call, median", `${queued.toFixed(2)} ms`)
  const reached = yield* subscribe(-2)
  const delays = (count: number) =>
    Effect.flatMap(
      change({ first: -2, servers: 1, count }),
      Effect.forEach(([value, at]) => Effect.map(reached(value), (seenAt) => seenAt - at))
    )
  const report = (title: string, samples: ReadonlyArray<number>) =>
    print(title, `${medianOf(samples).toFixed(2)} ms, ${(medianOf(samples) / queued).toFixed(2)} of a queued call`)
  report("commit to subscriber, one commit at a time", (yield* Effect.replicateEffect(delays(1), 2 * SAMPLES)).flat())
  report("commit to subscriber, commits back to back", yield* delays(2 * SAMPLES))
}, Effect.scoped)

/** The number of transactions that this process has begun. */
let transactions = 0

const measureFanOut = Effect.fnUntraced(function*(change: Change, subscribers: number) {
  const all = yield* Effect.replicateEffect(subscribe(-3), subscribers, { concurrency: "unbounded" })
  const round = Effect.gen(function*() {
    const [count, at] = (yield* change({ first: -3, servers: 1, count: 1 }))[0]!
    return Math.max(...yield* Effect.forEach(all, (reached) => reached(count))) - at
  })
  yield* round
  const [before, rounds] = [transactions, 10]
  const millis = median(yield* Effect.replicateEffect(round, rounds))
  print(
    `${subscribers} subscribers of one server, per change`,
    `${((transactions - before) / rounds).toFixed(1)} transactions, ${millis.toFixed(1)} ms until the last`
  )
}, Effect.scoped)

const usedBytes = () => {
  globalThis.gc!()
  const { arrayBuffers, heapUsed } = process.memoryUsage()
  return heapUsed + arrayBuffers
}

const measureIdle = Effect.fnUntraced(function*(change: Change) {
  yield* change({ first: 0, servers: SUBSCRIPTIONS, count: 1 })
  const bytesBefore = usedBytes()
  let started = 0
  const onState = Effect.sync(() => started++)
  for (let server = 0; server < SUBSCRIPTIONS; server++) {
    yield* Effect.forkScoped(Stream.runForEach((yield* counter(server)).changes, () => onState))
  }
  yield* Effect.repeat(Effect.sleep(500), { until: () => started === SUBSCRIPTIONS })
  const kilobytes = (usedBytes() - bytesBefore) / SUBSCRIPTIONS / 1_000
  // The garbage collector's helper threads continue for a moment.
  yield* Effect.sleep(1_000)
  const [cpuBefore, millis] = [process.cpuUsage(), 1_000 * Number(options["idle-seconds"])]
  yield* Effect.sleep(millis)
  const { system, user } = process.cpuUsage(cpuBefore)
  const percent = (system + user) / 1_000 / millis * 100
  print(`${SUBSCRIPTIONS} idle subscriptions`, `${percent.toFixed(2)}% of a core, ${kilobytes.toFixed(1)} kB each`)
}, Effect.scoped)

const measureStore = async (store: Store) => {
  const [address, tenant] = [await store.create(), uniqueName()]
  const child = fork(import.meta.filename, ["--host", address, tenant])
  const reply = async (): Promise<Commits> => (await once(child, "message"))[0]
  await reply()
  const change: Change = (changes) => Effect.promise(() => (child.send(changes), reply()))
  const counted = Layer.effect(
    Backend.Backend,
    Effect.map(
      Backend.Backend,
      (backend) => ({ ...backend, begin: Effect.suspend(() => (transactions++, backend.begin)) })
    )
  )
  console.log(store.title)
  await Effect.all([
    measureLatency(change),
    measureFanOut(change, 1),
    measureFanOut(change, SUBSCRIPTIONS),
    measureIdle(change)
  ]).pipe(
    Effect.provide(Tenant.layer([tenant]).pipe(Layer.provide(counted), Layer.provide(backendOf(address)))),
    Effect.runPromise
  )
  child.disconnect()
  await once(child, "exit")
}

if (options.host === true) await runHost(positionals[0]!, positionals[1]!)
else {
  const store = positionals.length > 0 ? positionals : ["postgres", "sqlite"]
  await forEachStore({ store, folder: os.tmpdir() }, measureStore)
}
