/** Tests that PostgreSQL reads the old pages that a commit writes to before the commit, and in no round trip of its own. */
import { assert } from "@effect/vitest"
import { Effect, Layer, Schema } from "effect"
import { Backend, DgenServer, DgenWorkflow, PostgresBackend, Tenant, Tuple } from "effect-dgen"
import { temporaryDatabase } from "../backend/postgres/sharedServer.ts"
import { harness, openLayer } from "../jobs/support.ts"
import { idle } from "../support/idle.ts"
import { pass, withLocalDigest } from "../support/virtualTime.ts"
import { define } from "../workflows/support.ts"

interface Commit {
  roundTrips: number
  /** The keys that were read, or that the commit checks before it takes the lock. */
  readonly reads: Array<Uint8Array>
  readonly request: Backend.CommitRequest
}

const commits: Array<Commit> = []

const recorded = (driver: Backend.DriverTransaction): Backend.DriverTransaction => {
  const [get, getRange, commit] = [driver.get.bind(driver), driver.getRange.bind(driver), driver.commit.bind(driver)]
  const assume = driver.speculativeReads!.assume.bind(driver.speculativeReads)
  const [reads, assumed] = [[] as Array<Uint8Array>, [] as Array<Uint8Array>]
  let [roundTrips, pending] = [0, 0]
  const count = <A, E>(key: Uint8Array, read: Effect.Effect<A, E>) =>
    assumed.some((other) => Buffer.compare(key, other) === 0) ? read : Effect.suspend(() => {
      reads.push(key)
      if (pending++ === 0) roundTrips++
      return Effect.ensuring(read, Effect.sync(() => pending--))
    })
  const speculation: Backend.SpeculativeReads = {
    assume: (range, value) => assume(range, value) && assumed.push(range.begin) > 0
  }
  Object.assign(driver.speculativeReads!, speculation)
  const methods: Partial<Backend.DriverTransaction> = {
    get: (key) => count(key, get(key)),
    getRange: (begin, end, options) => count(begin, getRange(begin, end, options)),
    commit: (request, onPreCommit) => {
      commits.push({ roundTrips, reads: [...reads, ...assumed], request })
      return commit(request, onPreCommit)
    }
  }
  return Object.assign(driver, methods)
}

const recording = Layer.effect(
  Backend.Backend,
  Backend.Backend.useSync((backend) => ({ ...backend, begin: Effect.map(backend.begin, recorded) }))
)

const { timed } = harness(Layer.provide(recording, PostgresBackend.layer({ url: temporaryDatabase().url })))

const isIn = (table: string) => (key: Uint8Array) => Buffer.from(key).includes(Buffer.from(Tuple.pack([table])))

/** Runs an operation, and returns its first commit that writes to `table`. */
const commitOf = Effect.fnUntraced(function*<E, R>(table: string, operation: Effect.Effect<unknown, E, R>) {
  yield* idle
  commits.length = 0
  yield* Effect.andThen(operation, idle)
  const writes = (mutation: Backend.Mutation) => isIn(table)("key" in mutation ? mutation.key : mutation.begin)
  return commits.find(({ request }) => request.mutations.some(writes))!
})

/** Asserts how many keys of each table were read, and that none of these reads can make the commit conflict. */
const assertWarmedUp = ({ reads, request }: Commit, expected: Record<string, number>) => {
  for (const [table, count] of Object.entries(expected)) {
    assert.lengthOf(reads.filter(isIn(table)), count, table)
    assert.isEmpty(request.readConflicts.filter(({ begin }) => isIn(table)(begin)), table)
  }
}

class Ticket extends DgenServer.Service<Ticket>()("Ticket", {
  hosted: true,
  state: Schema.String,
  events: Schema.String,
  messages: { Assign: DgenServer.call({ payload: Schema.String, transactional: true }), Note: DgenServer.call() },
  indexes: { assignee: DgenServer.index((assignee) => [[assignee]]) }
}) {}

const ticket = Ticket.behaviour({
  init: Effect.succeed(""),
  handlers: {
    Assign: (assignee) => DgenServer.reply(undefined, assignee),
    Note: (_, state) => Effect.as(Ticket.emitSelfTx("noted"), DgenServer.reply(undefined, state))
  }
})

const clientOf = (id: number) => Ticket.client({ tuid: [id] })
const note = (id: number) => Effect.flatMap(clientOf(id), (client) => client.call("Note"))
const assign = (assignee: string) => Effect.flatMap(clientOf(1), (client) => client.call("Assign", assignee))

timed(
  "a call reads the head of the event log with the header, unless its server is cached",
  1_000_000,
  Effect.gen(function*() {
    yield* Effect.scoped(Effect.all([openLayer(Ticket.layerHost(ticket)), assign("ada"), note(1)]))
    yield* openLayer(Ticket.layerHost(ticket))
    yield* note(2)
    const first = yield* commitOf("head", note(1))
    assertWarmedUp(first, { head: 1 })
    assert.strictEqual(first.roundTrips, 1)
    assertWarmedUp(yield* commitOf("head", note(1)), { head: 0 })
  })
)

timed(
  "a call reads the index entries that it removes and adds with the server's stored keys",
  1_000_000,
  Effect.gen(function*() {
    yield* openLayer(Ticket.layerHost(ticket))
    yield* assign("ada")
    const commit = yield* commitOf("entry", assign("bob"))
    assertWarmedUp(commit, { entry: 2 })
    // One is for the header, and one for the stored keys.
    assert.strictEqual(commit.roundTrips, 2)
    const assignTx = (assignee: string) => ticket.callTx("Assign", assignee, { tuid: [1] })
    const roundTripsOf = (...assignees: Array<string>) =>
      Effect.map(commitOf("entry", Tenant.transact(Effect.forEach(assignees, assignTx))), (each) => each.roundTrips)
    assert.strictEqual(yield* roundTripsOf("cy", "di", "ed"), yield* roundTripsOf("flo"))
  })
)

const Flow = define("Flow")
const engine = DgenWorkflow.layer({ retention: "1 minute" })

timed(
  "the removal of executions reads next to their histories and results with their states",
  1_000_000,
  Effect.gen(function*() {
    yield* Effect.forEach(Array(10).keys(), (n) => Flow.execute({ n }))
    const removal = yield* commitOf("key", Effect.andThen(pass("1 minute"), pass("1 minute")))
    assertWarmedUp(removal, { history: 10, result: 10 })
    // They are for the index of ended jobs, the jobs, and the states.
    assert.strictEqual(removal.roundTrips, 3)
  }).pipe(Effect.provide(Layer.provideMerge(Flow.toLayer(() => Effect.succeed("done")), engine)), withLocalDigest)
)
