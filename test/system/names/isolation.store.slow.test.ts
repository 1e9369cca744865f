/**
 * Tests that, for any two distinct names, no operation on one name reads, lists, skips or changes the other.
 */
import { assert, describe } from "@effect/vitest"
import { Effect, Layer, Option, Schema, Stream } from "effect"
import { Admin, DgenServer, Jobs, Tenant, Transaction, Tuple } from "effect-dgen"
import { SeededRandom } from "../../../src/internal/backend/memory/simulation/random.ts"
import { libraryPrefix } from "../../../src/internal/store/keys/layout.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { listSchedules } from "../../jobs/schedules.ts"
import { makeTests, overwrite, until } from "../../server/support.ts"
import { seeds } from "../../support/seed.ts"
import * as Neighbours from "../../support/similarNames.ts"
import { storeSuite } from "../../support/storeSuite.ts"

const { transact } = Tenant
const { identity } = Neighbours

/** One kind of named object. Each object holds a unique label. */
interface Kind<Name, R> {
  readonly create: (name: Name, label: string) => Effect.Effect<unknown, unknown, R>
  /** Reads the object through the public API. The result must equal `expected(label)`. */
  readonly read: (name: Name) => Effect.Effect<unknown, unknown, R>
  readonly expected: (label: string) => unknown
  /** Applies every mutating operation to the object and then deletes it. */
  readonly destroy: (name: Name) => Effect.Effect<unknown, unknown, R>
  /** Listings that must contain exactly the existing objects. */
  readonly listings: ReadonlyArray<Effect.Effect<ReadonlyArray<Tuple.Element>, unknown, R>>
}

const findings = Stream.runCollect(Admin.tenants.check())

/**
 * Creates an object for each name, then destroys the objects one at a time and checks the remaining objects at each
 * step.
 */
const isolated = <Name extends Tuple.Element, R>(
  generate: (random: SeededRandom) => Array<Name>,
  kind: Kind<Name, R>
) =>
  forEachSeed(Effect.fnUntraced(function*(random) {
    const left = generate(random).map((name, at) => ({ name, label: `label ${at}` }))
    for (const { label, name } of left) yield* kind.create(name, label)
    while (left.length > 0) {
      for (const { label, name } of left) assert.deepStrictEqual(yield* kind.read(name), kind.expected(label))
      for (const listing of kind.listings) {
        assert.sameMembers((yield* listing).map(identity), left.map(({ name }) => identity(name)))
      }
      yield* kind.destroy(left.pop()!.name)
    }
    assert.deepStrictEqual(yield* findings, [])
  }))

/** Runs a property once for each seed, each time in a new tenant. */
const forEachSeed = <R>(property: (random: SeededRandom) => Effect.Effect<void, unknown, R>) =>
  Effect.gen(function*() {
    const { path } = yield* CurrentTenant
    for (const seed of seeds(2)) {
      yield* property(new SeededRandom(seed)).pipe(
        Effect.scoped,
        Effect.provide(Tenant.layer([...path, String(seed)])),
        Effect.onError(() => Effect.sync(() => console.error(`failed with SEED=${seed}`)))
      )
    }
  })

const parsed = (text: string) => Effect.fromResult(Admin.parseElement(text))

// --- servers ---

const label = { label: Schema.String }

class Box extends DgenServer.Service<Box>()("Box", {
  hosted: true,
  state: Schema.Struct({ entries: Schema.Record(Schema.String, Schema.String) }),
  messages: {
    Put: DgenServer.call({ payload: { name: Schema.String, ...label }, success: Schema.String }),
    Drop: DgenServer.call({ payload: { name: Schema.String } }),
    Note: DgenServer.cast({ payload: label })
  }
}) {}

const behaviour = Box.behaviour({
  init: Effect.succeed({ entries: {} }),
  handlers: {
    Put: ({ label, name }, { entries }) => DgenServer.reply(label, { entries: { ...entries, [name]: label } }),
    Drop: ({ name }, { entries }) =>
      DgenServer.reply(undefined, {
        entries: Object.fromEntries(Object.entries(entries).filter(([other]) => other !== name))
      }),
    Note: (_, state) => DgenServer.noReply(state)
  }
})

const host = Layer.fresh(Box.layerHost(behaviour))
const box = Box.client({ tuid: ["box"] })

const replyOf = (client: Effect.Success<typeof box>, key: string) =>
  Effect.flatMap(client.result(key), (result) => result._tag === "Done" ? result.exit : Effect.succeed(result._tag))

const allServers = (options?: { readonly prefix: Tuple.Tuple }) =>
  Effect.flatMap(Stream.runCollect(Admin.servers.listAll(options)), Effect.forEach(({ tuid }) => parsed(tuid.text)))

const servers = forEachSeed(Effect.fnUntraced(function*(random) {
  const left = yield* Effect.forEach(
    Neighbours.tuples(random),
    (tuid, at) => Effect.map(Box.client({ tuid }), (client) => ({ tuid, client, label: `label ${at}` }))
  )
  yield* Effect.forEach(left, ({ client, label }) => client.call("Put", { name: "n", label }, { idempotencyKey: "k" }))
    .pipe(
      Effect.provide(host)
    )
  for (const { client, label } of left) {
    yield* client.cast("Note", { label })
    yield* client.castLater("Note", { label }, { delay: "1 day", id: label })
  }
  for (const { tuid: prefix } of left) {
    const matching = left.filter(({ tuid }) => identity(tuid.slice(0, prefix.length)) === identity(prefix))
    for (const listed of [yield* allServers({ prefix }), (yield* transact(Box.list({ prefix }))).items]) {
      assert.sameMembers(listed.map(identity), matching.map(({ tuid }) => identity(tuid)))
    }
  }
  while (left.length > 0) {
    for (const { client, label } of left) {
      const timers = (yield* client.timers).map(({ id }) => id)
      assert.deepStrictEqual(
        [yield* client.state, yield* client.queueLength, timers, yield* replyOf(client, "k")],
        [{ entries: { n: label } }, 1, [label], label]
      )
    }
    assert.sameMembers((yield* allServers()).map(identity), left.map(({ tuid }) => identity(tuid)))
    yield* left.pop()!.client.kill
  }
  assert.deepStrictEqual(yield* findings, [])
}))

const clientNamed = (name: string) =>
  DgenServer.Service<never>()(name, { hosted: true, state: Schema.Null, messages: { Ping: DgenServer.cast() } })
    .client({ tuid: ["one"] })

const definitionNames = isolated(Neighbours.strings, {
  create: (name, id) =>
    Effect.flatMap(clientNamed(name), (client) => client.castLater("Ping", undefined, { delay: "1 day", id })),
  read: (name) =>
    Effect.flatMap(clientNamed(name), (client) => Effect.map(client.timers, (all) => all.map(({ id }) => id))),
  expected: (id) => [id],
  destroy: (name) => Admin.servers.kill(name, ["one"]),
  listings: [Stream.runCollect(Stream.map(Admin.servers.listAll(), ({ definition }) => definition))]
})

const missingTuid = Effect.gen(function*() {
  const client = yield* Box.client({ tuid: ["Box"] })
  yield* client.cast("Note", { label: "kept" })
  for (const address of [{ tuid: undefined }, { id: ["ada"] }]) {
    const kill = Effect.flatMap(Box.client(address as never), (other) => other.kill)
    assert.strictEqual((yield* Effect.flip(kill))._tag, "InvalidTuid")
  }
  assert.strictEqual(yield* client.queueLength, 1)
})

const timerIds = isolated(Neighbours.strings, {
  create: (id) => Effect.flatMap(box, (client) => client.castLater("Note", { label: "" }, { delay: "1 day", id })),
  read: () => Effect.void,
  expected: () => undefined,
  destroy: (id) =>
    Effect.gen(function*() {
      const client = yield* box
      yield* client.castLater("Note", { label: "replaced" }, { delay: "2 days", id })
      assert.deepStrictEqual([yield* client.cancelTimer(id), yield* client.cancelTimer(id)], [true, false])
    }),
  listings: [Effect.flatMap(box, (client) => Effect.map(client.timers, (timers) => timers.map(({ id }) => id)))]
})

const idempotencyKeys = forEachSeed(Effect.fnUntraced(function*(random) {
  yield* Layer.build(host)
  const client = yield* box
  const keys = Neighbours.strings(random)
  for (const key of keys) {
    assert.strictEqual(yield* replyOf(client, key), "Unknown")
    assert.strictEqual(yield* client.call("Put", { name: "n", label: key }, { idempotencyKey: key }), key)
  }
  for (const key of keys) assert.strictEqual(yield* replyOf(client, key), key)
  assert.deepStrictEqual(yield* findings, [])
}))

const stateEntries = isolated(Neighbours.strings, {
  create: (name, label) => Effect.provide(Effect.flatMap(box, (client) => client.call("Put", { name, label })), host),
  read: (name) => Effect.flatMap(box, (client) => Effect.map(client.state, (state) => state!.entries[name])),
  expected: (label) => label,
  destroy: (name) => Effect.provide(Effect.flatMap(box, (client) => client.call("Drop", { name })), host),
  listings: [Effect.flatMap(box, (client) => Effect.map(client.state, (state) => Object.keys(state!.entries)))]
})

// --- jobs ---

const jobsOf = (type: Tuple.Element) => Jobs.make(type, { data: Schema.String, maxRunningPerConcurrencyKey: 1 })
const Work = jobsOf("work")
const accept = (jobs: typeof Work) => Effect.map(jobs.accept({ timeout: 0 }), Option.getOrUndefined)

const jobTypes = forEachSeed(Effect.fnUntraced(function*(random) {
  const types = Neighbours.elements(random)
  for (const type of types) yield* transact(jobsOf(type).add("id", identity(type)))
  const listed = yield* Effect.forEach((yield* transact(Admin.jobs.types())).items, ({ type }) => parsed(type.text))
  assert.sameMembers(listed.map(identity), types.map(identity))
  for (const type of types) {
    const jobs = jobsOf(type)
    assert.deepInclude(yield* transact(jobs.counts), { pending: 1, running: 0, finished: 0, dead: 0 })
    assert.strictEqual((yield* accept(jobs))?.data, identity(type))
    yield* transact(jobs.pause)
    assert.strictEqual(yield* jobs.removeAll(), 1)
  }
  assert.deepStrictEqual(yield* findings, [])
}))

const damagedNeighbour = Effect.gen(function*() {
  const library = libraryPrefix((yield* CurrentTenant).prefix)
  for (const type of ["a", "b"]) yield* transact(jobsOf(type).add("id", ""))
  // Each key starts with the bytes of a valid name and sorts directly after that name's range.
  yield* overwrite([["j"], ["j", "a"]].map((name) => ({
    op: "set",
    key: Uint8Array.of(...Tuple.pack(name, library), ...new Uint8Array(12).fill(0xff)),
    value: Uint8Array.of(1)
  })))
  const { items } = yield* transact(Admin.jobs.types())
  assert.deepStrictEqual(items.map(({ type }) => type.json), ["a", "b"])
  assert.deepStrictEqual((yield* findings).map(({ kind }) => kind), ["unknown", "unknown"])
})

/** Returns job data that is large enough to be stored in several chunks. */
const large = (label: string) => label.padEnd(100_000)

const jobIds = isolated(Neighbours.elements, {
  create: (id, label) => transact(Work.add(id, large(label))),
  read: (id) => transact(Effect.all([Effect.map(Work.getData(id), (data) => data.trimEnd()), Work.getState(id)])),
  expected: (label) => [label, "pending"],
  destroy: (id) => Effect.andThen(transact(Work.resubmit(id, { data: "changed" })), transact(Work.remove(id))),
  listings: [Effect.map(transact(Work.list({ state: "pending" })), ({ items }) => items.map(({ id }) => id))]
})

const concurrencyKeys = forEachSeed(Effect.fnUntraced(function*(random) {
  // `null` is a valid concurrency key. Only `undefined` means that the job has no key.
  const keys = Neighbours.elements(random)
  for (const round of [1, 2]) {
    for (const concurrencyKey of keys) {
      yield* transact(Work.add([round, concurrencyKey], identity(concurrencyKey), { concurrencyKey }))
    }
  }
  const running = yield* Effect.forEach(keys, () => accept(Work))
  assert.sameMembers(running.map((job) => job?.data), keys.map(identity))
  for (const job of running) {
    assert.isUndefined(yield* accept(Work))
    yield* transact(Work.finish(job!))
    assert.strictEqual((yield* accept(Work))?.data, job!.data)
  }
  assert.deepStrictEqual(yield* findings, [])
}))

const dependencies = Effect.gen(function*() {
  // The two dependencies would collide if type and id were joined with the separator.
  const dependsOn = [" s", " ", "/", ":", "\0"].flatMap((separator) => [
    { job: jobsOf(`a${separator}b`), id: "c" },
    { job: jobsOf("a"), id: `b${separator}c` }
  ])
  for (const { id, job } of dependsOn) yield* transact(job.add(id, ""))
  yield* transact(Work.add("child", "", { dependsOn }))
  assert.lengthOf(yield* transact(Work.parents("child")), dependsOn.length)
})

const scheduleNames = forEachSeed(Effect.fnUntraced(function*(random) {
  const left = Neighbours.strings(random)
  const listed = listSchedules("work")
  for (const name of left) yield* Layer.build(Work.layerCron(name, { cron: "0 0 29 2 *", data: () => name }))
  yield* until(listed, (all) => all.length === left.length)
  while (left.length > 0) {
    assert.sameDeepMembers((yield* listed).map(({ isPaused, name }) => [name, isPaused]), left.map((n) => [n, false]))
    const name = left.pop()!
    yield* transact(Admin.schedules.pause("work", name))
    yield* transact(Admin.schedules.remove("work", name))
  }
}))

// --- tenants and application keys ---

const encoded = (text: string) => new TextEncoder().encode(text)
const inChild = (name: string) => <A, E>(effect: Effect.Effect<A, E, Transaction.Transaction>) =>
  Effect.flatMap(CurrentTenant, ({ path }) => Effect.provide(transact(effect), Tenant.layer([...path, name])))

const tenants = isolated(Neighbours.strings, {
  create: (name, label) => inChild(name)(Transaction.set([label], encoded(label))),
  read: (name) => inChild(name)(Transaction.getRange([])),
  expected: (label) => [{ key: [label], value: encoded(label) }],
  destroy: (name) => Effect.flatMap(CurrentTenant, ({ path }) => Tenant.remove([...path, name])),
  listings: [
    Effect.flatMap(
      CurrentTenant,
      ({ path }) => Stream.runCollect(Stream.map(Admin.tenants.listAll({ under: path }), (p) => p.at(-1)!))
    )
  ]
})

const userKeys = isolated(Neighbours.elements, {
  create: (name, label) => transact(Transaction.set([name, null], encoded(label))),
  read: (name) => Effect.map(transact(Transaction.getRange([name])), (rows) => rows.map(({ value }) => value)),
  expected: (label) => [encoded(label)],
  destroy: (name) => transact(Transaction.clearRange([name])),
  listings: [Effect.map(transact(Transaction.getRange([])), (rows) => rows.map(({ key }) => key[0]!))]
})

storeSuite((store, backend) => {
  const test = makeTests(backend, "names")
  describe(`${store}: isolation of names`, () => {
    test("no operation on a server reads, lists, skips or changes a server with a similar tuid", servers)
    test("no operation on a server affects a server whose definition has a similar name", definitionNames)
    test("an undefined or misspelt tuid does not address the server with the default tuid", missingTuid)
    test("no operation on a timer affects a timer with a similar id", timerIds)
    test("similar idempotency keys never share a reply", idempotencyKeys)
    test("no change to a state entry affects an entry with a similar name", stateEntries)
    test("no operation on a job type reads, lists, skips or changes a similar type", jobTypes)
    test("no operation on a job reads, lists, skips or changes a job with a similar id", jobIds)
    test("a scan skips a corrupt key that starts with the bytes of a valid name", damagedNeighbour)
    test("similar concurrency keys never share a limit", concurrencyKeys)
    test("a job waits for each of its parents, however similar their types and ids are", dependencies)
    test("no operation on a schedule affects a schedule with a similar name", scheduleNames)
    test("no operation on a tenant reads, lists, skips or changes a tenant with a similar path", tenants)
    test("a range of application keys never includes keys with a similar prefix", userKeys)
  })
})
