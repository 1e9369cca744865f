/** Tests the list of processes and the search by id. `test/system/simulation/processes.slow.test.ts` kills processes. */
import { assert, describe } from "@effect/vitest"
import { Effect, Exit, Layer, Schema, Scope } from "effect"
import { Admin, DgenServer, Jobs, Tenant, Tuple } from "effect-dgen"
import { hostname } from "node:os"
import { VERSION } from "../../../src/internal/base/platform/version.ts"
import { Records, Roles } from "../../../src/internal/store/keys/processTables.ts"
import { failedKey } from "../../../src/internal/store/roles/registry.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { withAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { inTenant, interceptedTenant, makeTests, otherTenantLayer, until } from "../../server/support.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import { registerProcess } from "./otherProcess.ts"

const { transact } = Tenant

class Cart extends DgenServer.Service<Cart>()("Cart", {
  hosted: true,
  state: Schema.Int,
  events: Schema.Int,
  messages: { Add: DgenServer.cast(), Pay: DgenServer.cast({ locks: true }) }
}) {}

const behaviour = Cart.behaviour({
  init: Effect.succeed(0),
  handlers: { Add: (_, count) => DgenServer.noReply(count + 1), Pay: (_, count) => DgenServer.lock(count) }
})

const host = Cart.layerHost(behaviour, { lockTimeout: "1 hour", shutdownGrace: 0 }).pipe(
  Layer.provide(Cart.layerLocked({ Pay: () => Effect.never }))
)

const Mail = Jobs.make("mail", { data: Schema.Null })

const worker = Mail.layerWorker(() => Effect.never, { shutdownGrace: 0 })

const processes = Effect.map(Admin.processes.list(), ({ items }) => items)

const search = (text: string, limit?: number) =>
  Effect.map(transact(Admin.search(text, { limit })), ({ items }) => items.map(Admin.formatSubject))

storeSuite((store, backend) => {
  const test = makeTests(backend, "processes")

  describe(`${store}: processes`, () => {
    test(
      "a process is listed with what it runs and the locks and leases that it holds, until it shuts down",
      Effect.gen(function*() {
        const scope = yield* Scope.fork(yield* Scope.Scope)
        const start = Effect.fnUntraced(function*<E>(layer: Layer.Layer<never, E, Tenant.Tenant>) {
          yield* inTenant(yield* otherTenantLayer)(Layer.build(Layer.fresh(layer)))
        }, Scope.provide(scope))
        yield* start(Layer.merge(host, Cart.layerProjection("search", () => Effect.void)))
        yield* start(worker)
        yield* (yield* Cart.client({ tuid: ["ada"] })).cast("Pay")
        yield* transact(Mail.add("welcome", null))
        const [first, second] = yield* until(
          processes,
          ([first, second]) =>
            first?.locks.length === 1 && first.projections[0]!.isActive && second?.leases.length === 1
        )
        const identity = { hostname: hostname(), pid: process.pid, isAlive: true, isTruncated: false }
        assert.deepInclude(first, { ...identity, hosts: ["Cart"], jobTypes: [], leases: [] })
        assert.deepInclude(first!.locks[0], {
          definition: "Cart",
          tuid: { text: "[\"ada\"]", elements: ["ada"] },
          tag: "Pay"
        })
        assert.deepInclude(second, {
          ...identity,
          hosts: [],
          jobTypes: [{ text: "\"mail\"", json: "mail" }],
          locks: []
        })
        assert.strictEqual(second!.leases[0]!.id.json, "welcome")
        const { lock, stuck } = yield* transact(Admin.servers.get("Cart", ["ada"]))
        assert.deepInclude(lock!.process, { id: first!.id, name: `${hostname()}:${process.pid}` })
        assert.deepStrictEqual(stuck, [])

        const { cursor } = yield* Admin.processes.list({ limit: 1 })
        assert.deepStrictEqual((yield* Admin.processes.list({ cursor })).items.map(({ id }) => id), [second!.id])
        yield* Scope.close(scope, Exit.void)
        assert.deepStrictEqual(yield* processes, [])
      })
    )

    test(
      "each process has its version, and each page has the versions of all live processes",
      Effect.gen(function*() {
        yield* Layer.build(worker)
        const [own] = yield* until(processes, (rows) => rows.length === 1)
        assert.deepInclude(own, { version: VERSION, liveVersions: [VERSION] })

        yield* registerProcess(0)
        yield* registerProcess(1, 10 * 60_000, { version: "0.0.7" })
        const first = yield* Admin.processes.list({ limit: 1 })
        const rows = [...first.items, ...(yield* Admin.processes.list({ cursor: first.cursor })).items]
        assert.sameMembers(rows.map(({ version }) => version), ["0.1", "0.0.7", VERSION])
        for (const { liveVersions } of rows) assert.deepStrictEqual(liveVersions, ["0.1", VERSION])
      })
    )

    test(
      "the processes of the oldest version come first, across pages",
      Effect.gen(function*() {
        const versions = ["0.10.0", "0.2.0", "0.10.0", "0.9.1", "0.2.0"]
        yield* Effect.forEach(versions, (version, pid) => registerProcess(pid, 0, { version }))
        const first = yield* Admin.processes.list({ limit: 1 })
        const rest = yield* Admin.processes.list({ cursor: first.cursor })
        assert.deepStrictEqual([...first.items, ...rest.items].map(({ pid }) => pid), [1, 4, 3, 0, 2])
        assert.propertyVal(yield* Effect.flip(Admin.processes.list({ cursor: "0102" })), "option", "cursor")
      })
    )

    test(
      "a worker that stops is no longer listed, although its process continues",
      Effect.gen(function*() {
        yield* Layer.build(host)
        yield* Effect.scoped(
          Effect.andThen(Layer.build(worker), until(processes, ([only]) => only!.jobTypes.length === 1))
        )
        yield* Effect.sleep("2 seconds")
        assert.deepInclude((yield* processes)[0], { hosts: ["Cart"], jobTypes: [] })
      })
    )

    test(
      "a process removes expired entries when it starts, so a crash loop does not fill the registry",
      Effect.gen(function*() {
        yield* transact(withAttempt((tx) =>
          Effect.sync(() => {
            const millis = tx.timeMillis - 2 * 60 * 60_000
            const entry = { hostname: "crashed", pid: 1, startedMillis: millis, renewedMillis: millis }
            Records.in(tx.prefix, [Uint8Array.of(1)]).set(tx, [], entry)
            Roles.in(tx.prefix, []).set(tx, [Uint8Array.of(1), Tuple.pack(["host", "Cart"])], null)
          })
        ))
        assert.lengthOf(yield* processes, 1)
        yield* inTenant(yield* otherTenantLayer)(Layer.build(Layer.fresh(worker)))
        yield* Effect.sleep("1 second")
        assert.deepStrictEqual((yield* processes).map(({ pid }) => pid), [process.pid])
      })
    )

    test(
      "a running job is a problem if its process is not alive and no other one has a worker",
      Effect.gen(function*() {
        const problems = Effect.map(Admin.tenants.problems(), ({ items }) => items.map(({ _tag }) => _tag))
        yield* Layer.build(worker)
        yield* transact(Mail.add("welcome", null))
        const [owner] = yield* until(processes, ([only]) => only?.leases.length === 1)
        assert.deepStrictEqual(yield* problems, [])
        const instance = Buffer.from(owner!.id, "hex")
        yield* transact(withAttempt((tx) => Effect.sync(() => tx.set(failedKey(tx.prefix, instance), Uint8Array.of()))))
        assert.deepStrictEqual(yield* problems, ["noWorker"])
      })
    )
  })

  describe(`${store}: search`, () => {
    const create = (tuid: Tuple.Tuple) => Effect.flatMap(Cart.client({ tuid }), (cart) => cart.cast("Add"))

    test(
      "the search finds servers and jobs by a whole id or its start, with exact matches first",
      Effect.gen(function*() {
        yield* Effect.forEach([["ada"], ["ada", 1], ["adam"], ["bob", "ada"], [7], [70], ["7"]], create)
        yield* transact(Effect.forEach(["ada", "adage", 7], (id) => Mail.add(id, null)))
        const job = (id: string) => `job ${id} of type "mail"`
        const equalElements = (yield* search("ada")).slice(2, 4)
        assert.sameMembers(equalElements, [`Cart ["ada",1]`, `Cart ["bob","ada"]`])
        assert.deepStrictEqual(yield* search("ada"), [
          "Cart [\"ada\"]",
          job("\"ada\""),
          ...equalElements,
          "Cart [\"adam\"]",
          job("\"adage\"")
        ])
        assert.sameMembers(yield* search(" 7 "), ["Cart [7]", "Cart [\"7\"]", job("7")])
        for (const text of ["[\"bob\",\"ada\"]", "[\"bob\",\"a", "[\"bob\",", "Cart [\"bob\"]"]) {
          assert.deepStrictEqual(yield* search(text), ["Cart [\"bob\",\"ada\"]"], text)
        }
        for (const text of ["eve", "\ud800", "x".repeat(50_000), "]"]) assert.deepStrictEqual(yield* search(text), [])
        assert.isTrue((yield* transact(Admin.search("ada", { limit: 2 }))).isTruncated)
        for (const text of ["", 7 as never]) {
          assert.strictEqual((yield* Effect.flip(search(text)))._tag, "InvalidOption")
        }
      })
    )

    test(
      "the number of reads of a search does not grow with the number of servers",
      Effect.gen(function*() {
        let reads = 0
        const observer = yield* interceptedTenant({ reads: () => reads++, gets: () => reads++ })
        const countReads = Effect.suspend(() => {
          reads = 0
          return Effect.map(inTenant(observer)(search("user", 5)), () => reads)
        })
        const createUsers = (from: number, to: number) =>
          Effect.forEach(Array.from({ length: to - from }, (_, id) => [`user${from + id}`]), create, {
            concurrency: 100
          })
        // The observer's first transaction can start background work of its layer.
        yield* Effect.all([createUsers(0, 10), countReads, Effect.sleep("1 second")])
        const few = yield* countReads
        // On a remote store, a search reads ahead. It reads both ends of at most 8 ranges for each of its 6 rows.
        const maxReadsAhead = (yield* CurrentTenant).backend.isRemote ? 2 * 8 * 6 : 0
        assert.closeTo(yield* Effect.andThen(createUsers(10, 200), countReads), few, maxReadsAhead)
      })
    )
  })
})
