/** The simulated loads for which the adaptive rules exist. Only the work that a rule protects counts as an operation. */
import { Effect, Layer, Random, Schema, Semaphore } from "effect"
import { DgenServer, Jobs, Tenant, Transaction } from "effect-dgen"
import { concurrently, finished, type Load, LOADS, type Process } from "../scale/loads.ts"
import * as Tpcb from "../tpcb/effectDgen.ts"

export interface RuleLoad extends Omit<Load, "title"> {
  readonly processes: number
}

type Work = Effect.Effect<unknown, unknown, Tenant.Tenant>
type Body = Effect.Effect<unknown, unknown, Transaction.Transaction>

/** A store that is the bottleneck, so that wasted reads and writes lower the rate. */
const SATURATED = { keysPerSecond: 5_000, isSharded: false }

const below = (count: number) => Effect.map(Random.next, (random) => Math.floor(random * count))

const repeat = (callers: number, work: Work) => concurrently(callers, () => Effect.forever(Effect.ignore(work)))

const counting = (callers: number, work: Work) => (process: Process) =>
  repeat(callers, Effect.andThen(work, finished(process)))

const together = (...works: Array<Work>) => Effect.all(works, { concurrency: "unbounded" })

// --- Servers ---

class Account extends DgenServer.Service<Account>()("Account", {
  hosted: true,
  state: Schema.Struct({ count: Schema.Int, text: Schema.String }),
  messages: {
    Add: DgenServer.call({ transactional: true }),
    Write: DgenServer.call({ payload: Schema.String, transactional: true }),
    Order: DgenServer.call(),
    Note: DgenServer.call(),
    Pay: DgenServer.call({ locks: true }),
    Ring: DgenServer.cast()
  },
  actions: { Noted: {}, Mail: DgenServer.durable({}) }
}) {}

const next = ({ count, text }: { readonly count: number; readonly text: string }) => ({ count: count + 1, text })

const account = Account.behaviour({
  init: Effect.succeed({ count: 0, text: "" }),
  handlers: {
    Add: (_, state) => DgenServer.reply(undefined, next(state)),
    Write: (text, state) => DgenServer.reply(undefined, { ...state, text }),
    Order: (_, state) => DgenServer.reply(undefined, next(state), [Account.action("Mail")]),
    Note: (_, state) => DgenServer.reply(undefined, next(state), [Account.action("Noted", {})]),
    Pay: (_, state) => DgenServer.lock(state),
    Ring: (_, state) => DgenServer.noReply(next(state))
  }
})

const host = (process: Process) =>
  Layer.provide(Account.layerHost(account, { lockTimeout: "1 minute" }), [
    Account.layerActions({ Noted: () => Effect.void, Mail: () => finished(process) }),
    Account.layerLocked({ Pay: (_, state) => Effect.as(Effect.sleep(500), DgenServer.reply(undefined, state)) })
  ])

const callAmong = (servers: number, tag: "Add" | "Order" | "Note" | "Pay") =>
  below(servers).pipe(
    Effect.flatMap((id) => Account.client({ tuid: [id] })),
    Effect.flatMap((client) => client.call(tag))
  )

/** One process creates servers with states of this size, and another reads ten of them in each transaction. */
const stateReads = (bytes: number): RuleLoad => {
  const tuids = Array.from({ length: 10 }, (_, id) => [id])
  const create = Effect.forEach(tuids, (tuid) => account.callTx("Write", "x".repeat(bytes), { tuid }))
  return {
    processes: 2,
    warmUp: 10,
    operations: 50,
    prepare: ({ index }) => index > 0 ? Tenant.transact(create) : Effect.void,
    run: (process) => process.index > 0 ? Effect.void : counting(8, Tenant.transact(Account.statesTx(tuids)))(process)
  }
}

/** Starts `work` at intervals, however long it takes. */
const stream = (millis: number, work: Work) => Effect.forever(Effect.delay(Effect.forkChild(work), millis))

// --- Reservations ---

const add = (id: number) => account.callTx("Add", { tuid: [id] })

const transfer = (accounts: number, first = 0, extra: Body = Effect.void) =>
  Effect.flatMap(
    Effect.all([below(accounts), below(accounts - 1)]),
    ([from, step]) => Tenant.transact(Effect.all([add(first + from), add(first + (from + step + 1) % accounts), extra]))
  )

/** Takes 20 round trips. */
const manyReads = Effect.forEach([...Array(20).keys()], (key) => Transaction.get([key]))

/** Takes 20 round trips in a shared commit too, because each attempt reads other keys. */
const changingReads = Effect.replicateEffect(Effect.flatMap(below(1_000_000), (key) => Transaction.get([key])), 20)

const burst = Effect.delay(Effect.replicateEffect(transfer(2), 6, { concurrency: 2 }), 300)

const transfers = { processes: 2, warmUp: 100, operations: 400, run: counting(32, transfer(100)) }

const tpcb = (branches: number): RuleLoad => {
  const pay = Effect.gen(function*() {
    const client = yield* Tpcb.Account.client({ tuid: [yield* below(100_000)] })
    yield* client.call("Pay", { teller: yield* below(10 * branches), branch: yield* below(branches), amount: 1 })
  })
  return { ...transfers, layer: () => Tpcb.hosts, run: counting(32, pay) }
}

/** Transfers between 20 accounts, while their process also runs `local`, and another process runs `remote`. */
const transfersBeside = (local: Work, remote: Work = Effect.void): RuleLoad => ({
  ...transfers,
  run: (process) => process.index > 0 ? remote : together(local, counting(16, transfer(20))(process))
})

// --- Jobs ---

const Mail = Jobs.make("mail", { data: Schema.Int })

/** The data of a job is its duration. */
const addJob = (millis: number, concurrencyKey?: number) =>
  Effect.flatMap(Random.next, (id) => Mail.add(`${id}`, millis, { concurrencyKey }))

const worker = (concurrency: number, counts = (_millis: number) => true) => (process: Process) =>
  Mail.layerWorker(({ data }) => Effect.delay(counts(data) ? finished(process) : Effect.void, data), { concurrency })

const old = (retention: number) => Jobs.make("old", { data: Schema.Int, retention })
const [Kept, Expired] = [old(Infinity), old(1)]

export const RULE_LOADS = {
  "transfers, saturated": { ...transfers, store: SATURATED },
  "TPC-B, one branch": tpcb(1),
  "TPC-B, ten branches": tpcb(10),
  "beside a long transfer and its waiters": transfersBeside(
    together(repeat(1, transfer(2, 100, manyReads)), repeat(3, transfer(2, 100)))
  ),
  "beside scattered long transfers": transfersBeside(repeat(8, transfer(100, 100, manyReads))),
  "bursts beside long transfers": {
    processes: 1,
    warmUp: 3,
    operations: 10,
    run: (process) => together(repeat(3, transfer(2, 100, changingReads)), counting(1, burst)(process))
  },
  "beside conflicting transfers": transfersBeside(
    repeat(3, transfer(2, 100, Transaction.get(["contended"]))),
    repeat(2, Tenant.transact(Transaction.add(["contended"], 1)))
  ),
  "beside a backoff": {
    ...transfersBeside(repeat(3, transfer(2, 100)), repeat(1, transfer(2, 100, Effect.sleep(200)))),
    operations: 700
  },
  "backlog of jobs": { ...LOADS.jobs, processes: 4 },
  "keyed jobs as they arrive": {
    processes: 1,
    warmUp: 200,
    operations: 800,
    store: SATURATED,
    // The producers keep about 100 jobs unfinished, so the queues of the 100 keys are often empty.
    run: Effect.fnUntraced(function*(process) {
      const room = yield* Semaphore.make(100)
      const handle = Effect.delay(Effect.andThen(room.release(1), finished(process)), 5)
      yield* Layer.build(Mail.layerWorker(() => handle, { concurrency: 50 }))
      yield* repeat(
        8,
        Effect.flatMap(Effect.andThen(room.take(1), below(100)), (key) => Tenant.transact(addJob(0, key)))
      )
    })
  },
  "trickle of jobs": {
    processes: 6,
    warmUp: 3,
    operations: 15,
    layer: worker(10),
    run: ({ index }) => index > 0 ? Effect.void : stream(100, Tenant.transact(addJob(5)))
  },
  "jobs of a key with a stuck job": {
    processes: 1,
    operations: 3,
    layer: worker(3, (millis) => millis === 99),
    prepare: () => Tenant.transact(addJob(3_600_000, 0)),
    run: () => Tenant.transact(concurrently(600, (job) => job % 10 === 0 ? addJob(99, 0) : addJob(100, job % 10)))
  },
  "fast jobs beside slow keys": {
    processes: 1,
    warmUp: 200,
    operations: 400,
    layer: worker(16, (millis) => millis === 50),
    run: () => Tenant.transact(concurrently(1_400, (job) => addJob(job % 4 < 2 ? 50 : 30_000, job % 4)))
  },
  "durable actions": {
    processes: 1,
    warmUp: 200,
    operations: 800,
    layer: host,
    run: () => repeat(32, callAmong(2_000, "Order"))
  },
  "reads of small states": { ...stateReads(10), store: SATURATED },
  "reads of large states": stateReads(3_000),
  "calls with an action": {
    processes: 4,
    warmUp: 50,
    operations: 100,
    layer: host,
    run: counting(8, callAmong(2_000, "Note"))
  },
  "jobs beside a backlog of casts": {
    processes: 1,
    warmUp: 10,
    operations: 60,
    store: SATURATED,
    layer: (process) => Layer.merge(host(process), worker(10)(process)),
    run: () =>
      Tenant.transact(
        concurrently(1_500, (id): Body => id < 100 ? addJob(20) : Account.castTx("Ring", undefined, { tuid: [id] }))
      )
  },
  "stream of locking calls": {
    processes: 1,
    operations: 40,
    layer: host,
    run: (process) => stream(100, Effect.andThen(callAmong(1, "Pay"), finished(process)))
  },
  "jobs beside expired jobs": {
    processes: 1,
    operations: 400,
    store: SATURATED,
    prepare: () =>
      Effect.andThen(
        Tenant.transact(concurrently(2_400, (id) => id < 400 ? addJob(0) : Kept.add(id, 0))),
        Effect.provide(Effect.sleep(2_000), Kept.layerWorker(() => Effect.void, { concurrency: 200 }))
      ),
    run: (process) => Layer.build(Layer.merge(worker(16)(process), Expired.layerWorker(() => Effect.void)))
  }
} satisfies Record<string, RuleLoad>
