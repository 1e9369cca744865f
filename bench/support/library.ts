/** The workloads on this library. All options have their default values, except the concurrency of job workers. */
import { Effect, Exit, Layer, ManagedRuntime, Schedule, Schema, Scope } from "effect"
import { DgenServer, FoundationDbBackend, Jobs, PostgresBackend, SqliteBackend, Tenant } from "effect-dgen"
import { randomBytes, randomUUID } from "node:crypto"
import { type Load, makeRecorder, nowMillis, type Participant, type Role, type Workload } from "./load.ts"

export const TIMEOUT = { timeout: "30 seconds" } as const
const WORKER_CONCURRENCY = 16
export const READ_CONCURRENCY = 32
/** Random, so that a store cannot compress it. */
const LARGE_TEXT = randomBytes(7_500).toString("base64")

const Add = DgenServer.call({ success: Schema.Int })

class Counter extends DgenServer.Service<Counter>()("Counter", {
  hosted: true,
  state: Schema.Struct({ count: Schema.Int, text: Schema.optionalKey(Schema.String) }),
  messages: { Add, Rewrite: Add, Note: DgenServer.cast({ payload: { sentAt: Schema.Number } }) }
}) {}

class Started extends DgenServer.Service<Started>()("Started", {
  state: Schema.Struct({ count: Schema.Int }),
  messages: { Add }
}) {}

let handled = { endedAt: 0, latencies: [] as Array<number> }

const recordHandled = (sentAt: number) => {
  handled.endedAt = nowMillis()
  handled.latencies.push(handled.endedAt - sentAt)
}

const counterBehaviour = Counter.behaviour({
  init: Effect.succeed({ count: 0 }),
  handlers: {
    Add: (_, { count }) => DgenServer.reply(count + 1, { count: count + 1 }),
    Rewrite: (_, { count }) => DgenServer.reply(count + 1, { count: count + 1, text: `${count}${LARGE_TEXT}` }),
    Note: ({ sentAt }, { count }) => {
      recordHandled(sentAt)
      return DgenServer.noReply({ count: count + 1 })
    }
  }
})

const startedBehaviour = Started.behaviour({
  init: Effect.succeed({ count: 0 }),
  handlers: { Add: (_, { count }) => DgenServer.reply(count + 1, { count: count + 1 }) }
})

/** One server or job type, as one process uses it. */
interface Target {
  readonly send: Effect.Effect<number | void, unknown, Tenant.Tenant>
  readonly count: Effect.Effect<number, unknown, Tenant.Tenant>
}

type Services = Layer.Success<ReturnType<typeof Counter.layerHost>> | Tenant.Tenant
type Address = { readonly tuid: [id: number, server: number] }
type Open = (address: Address, hosts: boolean) => Effect.Effect<Target, unknown, Services | Scope.Scope>

const targetOf = <C extends { readonly state: Effect.Effect<{ readonly count: number } | undefined, unknown> }>(
  send: (client: C) => Target["send"]
) =>
(client: C): Target => ({
  send: Effect.suspend(() => send(client)),
  count: Effect.map(client.state, (state) => state?.count ?? 0)
})

const openJobs: Open = Effect.fnUntraced(function*({ tuid }, hosts) {
  const Work = Jobs.make(tuid.join("-"), { data: Schema.Struct({ sentAt: Schema.Number }) })
  const worker = Work.layerWorker(({ data }) => Effect.sync(() => recordHandled(data.sentAt)), {
    concurrency: WORKER_CONCURRENCY
  })
  if (hosts) yield* Layer.build(worker)
  return {
    send: Effect.suspend(() => Effect.asVoid(Tenant.transact(Work.add(randomUUID(), { sentAt: nowMillis() })))),
    count: Effect.map(Tenant.transact(Work.counts), (counts) => counts.finished)
  }
})

const OPEN: Record<Workload, Open> = {
  calls: (address) => Effect.map(Counter.client(address), targetOf((c) => c.call("Add", undefined, TIMEOUT))),
  keys: (address) =>
    Effect.map(
      Counter.client(address),
      targetOf((c) => c.call("Add", undefined, { ...TIMEOUT, idempotencyKey: randomUUID() }))
    ),
  casts: (address) => Effect.map(Counter.client(address), targetOf((c) => c.cast("Note", { sentAt: nowMillis() }))),
  large: (address) => Effect.map(Counter.client(address), targetOf((c) => c.call("Rewrite", undefined, TIMEOUT))),
  hosted: (address) => Effect.map(Counter.hosted(address), targetOf((c) => c.call("Add", undefined, TIMEOUT))),
  priority: (address) =>
    Effect.map(Counter.hosted(address), targetOf((c) => c.priorityCall("Add", undefined, TIMEOUT))),
  started: Effect.fnUntraced(function*(address, hosts) {
    const client = hosts ? yield* Started.start(startedBehaviour, address) : yield* Started.client(address)
    return targetOf(() => client.call("Add", undefined, TIMEOUT))(client)
  }),
  jobs: openJobs
}

export const backendOf = (store: string) =>
  store.startsWith("sqlite:")
    ? SqliteBackend.layer({ filename: store.slice("sqlite:".length) })
    : store.startsWith("fdb:")
    ? FoundationDbBackend.layer({ clusterFile: store.slice("fdb:".length) })
    : PostgresBackend.layer({ url: store })

const sendTo = Effect.fnUntraced(function*(targets: ReadonlyArray<Target>, load: Load) {
  const recorder = makeRecorder(load)
  const caller = Effect.gen(function*() {
    while (recorder.isRunning()) {
      const [server, sentAt] = [recorder.pickServer(), performance.now()]
      const exit = yield* Effect.exit(targets[server]!.send)
      if (Exit.isSuccess(exit)) recorder.succeed(server, sentAt, exit.value ?? 0)
      else recorder.fail(exit.cause)
    }
  })
  yield* Effect.all(Array.from({ length: load.callers }, () => caller), { concurrency: "unbounded", discard: true })
  return recorder.result()
})

/** Reads each count until it reaches its expected value or a minute has passed. */
const readCounts = (targets: ReadonlyArray<Target>, expected: ReadonlyArray<number>) => {
  const deadline = performance.now() + 60_000
  return Effect.forEach(targets, (target, server) =>
    Effect.repeat(target.count, {
      schedule: Schedule.spaced("200 millis"),
      until: (count) => count >= (expected[server] ?? 0) || performance.now() > deadline
    }), { concurrency: READ_CONCURRENCY })
}

export const start = async ({ hosts, isInline, store, tenant }: Role): Promise<Participant> => {
  const base = Tenant.layer([tenant]).pipe(Layer.provide(backendOf(store)))
  // Workloads that need a host in the caller's process are not run in shapes that lack one.
  const layer = hosts
    ? Layer.provideMerge(Counter.layerHost(counterBehaviour), base)
    : isInline
    ? Layer.provideMerge(Counter.layerInline(counterBehaviour), base)
    : base
  const runtime = ManagedRuntime.make(layer as Layer.Layer<Services, unknown>)
  await runtime.context()
  let scope: Scope.Closeable
  let targets: ReadonlyArray<Target>
  return {
    prepare: async ({ id, servers, workload }) => {
      scope = Scope.makeUnsafe()
      handled = { endedAt: 0, latencies: [] }
      const open = Effect.forEach(Array(servers).keys(), (server) => OPEN[workload]({ tuid: [id, server] }, hosts))
      targets = await runtime.runPromise(Scope.provide(open, scope))
    },
    send: (load) => runtime.runPromise(sendTo(targets, load)),
    read: (_, expected) => runtime.runPromise(readCounts(targets, expected)),
    finish: () => runtime.runPromise(Effect.as(Scope.close(scope, Exit.void), handled))
  }
}
