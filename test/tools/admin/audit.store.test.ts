/** Tests the audit trail under crashes, erasure, retention and floods. `auditMutations.slow.test.ts` covers each mutation. */
import { assert, it } from "@effect/vitest"
import { Effect, Layer, Logger, type Scope, Stream } from "effect"
import { Admin, type Backend, type Dashboard, Tenant } from "effect-dgen"
import { Manifests } from "../../../src/internal/server/storage/manifest/manifest.ts"
import { AuditedServers } from "../../../src/internal/store/monitoring/auditRows.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { withAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { OPERATIONS } from "../../../src/internal/tools/admin/all/operations.ts"
import { recordDenial, runMutation } from "../../../src/internal/tools/admin/audit/auditedMutation.ts"
import { decodeNamed } from "../../../src/internal/tools/admin/operation/input.ts"
import type { Mutation } from "../../../src/internal/tools/admin/operation/operation.ts"
import { forEachBatch } from "../../../src/internal/tools/cli/maintenance/tenantScan.ts"
import { interceptedTenant } from "../../server/support.ts"
import { commitWith, createsCommitMarker, failWith, interceptCommits, setting } from "../../support/commits.ts"
import { withClockOffset } from "../../support/setClock.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import { Cart, cartHostLayer, cast, Letters, mountDashboard, MUTATION_HEADERS, until } from "../dashboard/support.ts"
import type { MutationName } from "./auditCases.ts"

const { transact } = Tenant

const findMutation = (operation: MutationName) => OPERATIONS.find(({ name }) => name === operation) as Mutation

const mutate = (operation: MutationName, fields: Readonly<Record<string, string>>) => {
  const mutation = findMutation(operation)
  return Effect.flatMap(decodeNamed(mutation, fields), (input) => runMutation(mutation, input, { tool: "cli" }))
}

const pause = mutate("jobs.pause", { type: "letters" })
const isPaused = Effect.map(transact(Admin.jobs.types({ type: "letters" })), ({ items }) => items[0]!.isPaused)

const records = Effect.map(transact(Admin.audit.list({ limit: 1_000 })), ({ items }) => items.toReversed())
const outcomes = Effect.map(records, (rows) => rows.map(({ outcome }) => outcome))

const storedText = Effect.gen(function*() {
  const { backend, prefix } = yield* CurrentTenant
  const parts: Array<Uint8Array> = []
  yield* forEachBatch(backend, prefix, {}, (rows) =>
    Effect.sync(() => {
      for (const { key, value } of rows) parts.push(key, value)
    }))
  return Buffer.concat(parts).toString("latin1")
})

/** Runs an effect on a store that rejects all commits after the first few, which is what a killed process leaves. */
const withOnlyCommits = Effect.fnUntraced(function*<A, E>(count: number, effect: Effect.Effect<A, E, Tenant.Tenant>) {
  const tenant = yield* CurrentTenant
  const backend = interceptCommits(tenant.backend, (request, commit) => {
    if (request.mutations.length > 0 && !createsCommitMarker(request)) count--
    return count < 0 ? failWith("InvalidArgument") : commit
  }, { includesReadOnly: true })
  return yield* Effect.provideService(effect, CurrentTenant, { ...tenant, backend })
})

/** Records a denial, and runs `meanwhile` between its reads and its commit. */
const denyDuring = Effect.fnUntraced(function*(
  meanwhile: Effect.Effect<unknown, unknown, Tenant.Tenant>,
  operation: MutationName,
  fields: Readonly<Record<string, string>>
) {
  const mutation = findMutation(operation)
  const denial = recordDenial(mutation, yield* decodeNamed(mutation, fields), { tool: "dashboard", user: "eve" })
  const once = yield* Effect.cached(Effect.provideService(Effect.orDie(meanwhile), CurrentTenant, yield* CurrentTenant))
  const isRecord = commitWith(setting(operation))
  const tenant = yield* interceptedTenant({
    before: (request) => isRecord(request) ? Effect.asVoid(once) : Effect.void
  })
  yield* Effect.provide(denial, tenant)
})

const afterDays = <A, E, R>(days: number, effect: Effect.Effect<A, E, R>) =>
  withClockOffset({ aheadMillis: days * 86_400_000 }, effect)

type Options = Dashboard.Options<unknown, never>

const postToDashboard = Effect.fnUntraced(function*(options: Options, body: object, times = 1) {
  const fetchApp = yield* mountDashboard(options)
  const send = fetchApp("/dgen/api/mutate", { method: "POST", headers: MUTATION_HEADERS, body })
  return (yield* Effect.replicateEffect(send, times)).at(-1)!.status
})

const pauseInDashboard = (options: Options, times = 1) =>
  postToDashboard(options, { operation: "jobs.pause", type: "letters" }, times)

const denying = (user: string | undefined) => ({
  authorize: () => Effect.succeed(false),
  identify: () => Effect.succeed(user)
})

storeSuite((store, backend) => {
  let tenantCount = 0
  const test = (
    title: string,
    body: () => Generator<Effect.Effect<any, unknown, Backend.Backend | Tenant.Tenant | Scope.Scope>, void, never>
  ) =>
    it.live(`${store}: ${title}`, () =>
      Effect.andThen(transact(Letters.add("welcome", { text: "" })), Effect.gen(body)).pipe(
        Effect.scoped,
        Effect.provide([Layer.provideMerge(Tenant.layer(["audit", String(tenantCount++)]), backend), Logger.layer([])])
      ))

  test("a mutation needs its record, and one of a single transaction commits with its outcome", function*() {
    yield* Effect.flip(withOnlyCommits(0, pause))
    assert.deepStrictEqual([yield* outcomes, yield* isPaused], [[], false])
    yield* Effect.flip(withOnlyCommits(1, pause))
    assert.deepStrictEqual([yield* outcomes, yield* isPaused], [["started"], false])
    yield* withOnlyCommits(2, pause)
    assert.deepStrictEqual([yield* outcomes, yield* isPaused], [["started", "succeeded"], true])
  })

  test("a bulk mutation whose outcome cannot be stored returns its result and stays started", function*() {
    assert.strictEqual(yield* withOnlyCommits(2, mutate("jobs.removeAll", { type: "letters" })), 1)
    assert.deepStrictEqual(yield* outcomes, ["started"])
  })

  test("concurrent mutations get consecutive records", function*() {
    yield* Effect.replicateEffect(pause, 6, { concurrency: 6 })
    assert.deepStrictEqual((yield* records).map(({ number }) => number), [1, 2, 3, 4, 5, 6])
  })

  test("a purged id is in no earlier record, not in that of the purge, and not in that of a later attempt", function*() {
    for (const tuid of [["user-ada"], ["user-ada", 7], ["user-bob"], ["user-eve"]]) {
      yield* cast("Add", "", tuid)
      yield* mutate("servers.kill", { definition: "Cart", tuid: JSON.stringify(tuid) })
    }
    yield* Effect.flip(mutate("servers.kill", { definition: "Crat", tuid: "user-ada" }))
    assert.include(yield* storedText, "user-ada")
    yield* mutate("servers.purge", { definition: "Cart", prefix: "user-ada" })
    yield* Effect.flip(mutate("servers.kill", { definition: "Cart", tuid: "user-ada" }))
    yield* Cart.purge({ prefix: ["user-eve"] })
    assert.notMatch(yield* storedText, /user-ada|user-eve/)
    const [ada, , bob] = yield* records
    assert.deepInclude(ada, { operation: "servers.kill", input: { definition: "Cart" }, isRedacted: true })
    assert.deepInclude(bob, { input: { definition: "Cart", tuid: `["user-bob"]` }, isRedacted: false })
    assert.isEmpty(yield* Stream.runCollect(Admin.tenants.check()))
    yield* transact(withAttempt((tx) => Effect.sync(() => AuditedServers.in(tx.prefix, []).clear(tx, []))))
    assert.match(
      (yield* Stream.runCollect(Admin.tenants.check()))[0]!.problem,
      /audit record 3 is not listed under its server/
    )
  })

  test("a denied request records the id of a server, job or execution only if it exists", function*() {
    yield* Effect.all([cast("Add", "", ["user-ada"]), cast("Add", "", ["bob"]), Cart.purge({ prefix: ["user-ada"] })])
    yield* Effect.forEach([
      { operation: "servers.cancelTimer", definition: "Cart", tuid: "user-ada", id: "for-user-ada" },
      { operation: "jobs.remove", type: "letters", id: "user-ada" },
      { operation: "workflows.interrupt", workflow: "Invoice", id: "user-ada" },
      { operation: "servers.kill", definition: "Cart", tuid: "bob" }
    ], (body) => postToDashboard(denying("eve"), body))
    assert.notInclude(yield* storedText, "user-ada")
    const fields = (yield* records).map(({ input }) => Object.keys(input).join())
    assert.deepStrictEqual(fields, ["definition", "type", "workflow", "definition,tuid"])
  })

  test("a denial does not record a server that is purged before it commits", function*() {
    yield* cast("Add", "", ["user-ada"])
    yield* denyDuring(Cart.purge({ prefix: ["user-ada"] }), "servers.kill", { definition: "Cart", tuid: "user-ada" })
    assert.deepStrictEqual((yield* records).map(({ input }) => input), [{ definition: "Cart" }])
  })

  test("a denial does not record a job whose id is erased before it commits", function*() {
    const erase = Effect.andThen(transact(Letters.remove("welcome")), Admin.audit.erase("welcome"))
    yield* denyDuring(erase, "jobs.remove", { type: "letters", id: "welcome" })
    assert.deepStrictEqual((yield* records).map(({ input }) => Object.keys(input)), [["type"]])
  })

  test("a denial does not record a server whose id is erased before it commits", function*() {
    yield* cast("Add", "", ["user-ada"])
    const erase = Effect.andThen(Admin.servers.kill("Cart", ["user-ada"]), Admin.audit.erase("user-ada"))
    yield* denyDuring(erase, "servers.kill", { definition: "Cart", tuid: "user-ada" })
    assert.deepStrictEqual((yield* records).map(({ input }) => input), [{ definition: "Cart" }])
  })

  test("a denial does not retry because another server is purged", function*() {
    yield* Effect.all([cast("Add", "", ["ada"]), cast("Add", "", ["adam"])])
    // A retry would find its own server missing, and leave the tuid out.
    const purge = Effect.andThen(Admin.servers.kill("Cart", ["adam"]), Cart.purge({ prefix: ["ada"] }))
    yield* denyDuring(purge, "servers.kill", { definition: "Cart", tuid: "adam" })
    assert.deepStrictEqual((yield* records).map(({ input }) => input), [{ definition: "Cart", tuid: `["adam"]` }])
  })

  test("a denial does not retry because its job changes", function*() {
    yield* denyDuring(transact(Letters.remove("welcome")), "jobs.remove", { type: "letters", id: "welcome" })
    assert.deepStrictEqual((yield* records).map(({ input }) => Object.keys(input)), [["type", "id"]])
  })

  test("a cast that is refused for lack of a manifest does not record an unknown server", function*() {
    yield* cast("Add", "", ["bob"])
    yield* transact(withAttempt((tx) => Effect.sync(() => Manifests.in(tx.prefix, ["Cart"]).clear(tx, []))))
    yield* Effect.flip(mutate("servers.cast", { definition: "Cart", tuid: "user-ada", tag: "Add" }))
    assert.deepInclude((yield* records)[0], { error: "OperationRefused", input: { definition: "Cart" } })
  })

  test("a mutation that the state of its target refuses keeps that target, unlike a malformed id", function*() {
    const cron = Letters.layerCron("yearly", { cron: "0 3 1 1 *", data: { text: "" } })
    yield* Effect.provide(until(transact(Admin.schedules.list("letters")), ({ items }) => items.length > 0), cron)
    yield* cast("Add", "")
    const schedule = { type: `"letters"`, name: "yearly" }
    yield* Effect.flip(Effect.replicateEffect(transact(Admin.schedules.run("letters", "yearly")), 1_000))
    yield* Effect.flip(mutate("schedules.run", schedule))
    yield* Effect.flip(mutate("durableActions.remove", { definition: "Cart", id: "hunter2".repeat(100) }))
    assert.deepInclude((yield* records)[0], { error: "InvalidOption", input: schedule, isRedacted: false })
    assert.notInclude(yield* storedText, "hunter2")
  })

  test("the numbering continues after all records have expired", function*() {
    yield* Effect.replicateEffect(pause, 3)
    yield* afterDays(2, Effect.andThen(Admin.audit.setRetention("1 day"), pause))
    assert.deepStrictEqual((yield* records).map(({ number }) => number), [4])
  })

  test("the dashboard warns of a mutation that it records without a user", function*() {
    const lines: Array<string> = []
    const logger = Logger.layer([Logger.make(({ logLevel, message }) => lines.push(`${logLevel} ${message}`))])
    const warningsAfter = (identify: Options["identify"]) =>
      pauseInDashboard({ authorize: () => Effect.succeed(true), identify }).pipe(
        Effect.provide(logger),
        Effect.map(() => lines.filter((line) => /^Warn .*identify/.test(line)))
      )
    assert.isEmpty(yield* warningsAfter(() => Effect.succeed("grace")))
    assert.lengthOf(yield* warningsAfter(undefined), 1)
  })

  test("erase removes an id from the records of jobs, and leaves a longer id", function*() {
    for (const id of ["for-ada", "for-adam"]) {
      yield* Effect.andThen(transact(Letters.add(id, { text: "" })), mutate("jobs.remove", { type: "letters", id }))
    }
    assert.strictEqual(yield* mutate("audit.erase", { id: "ada" }), 1)
    assert.deepStrictEqual((yield* records).map(({ input }) => input["id"]), [undefined, `"for-adam"`, undefined])
  })

  test("a secret that is given in place of a name is not kept", function*() {
    yield* Effect.andThen(Layer.build(cartHostLayer), cast("Add", "", ["ada"]))
    const server = { definition: "Cart", tuid: "ada" }
    yield* Effect.flip(mutate("servers.cast", { ...server, tag: `{"pin":"hunter2"}` }))
    yield* Effect.flip(mutate("servers.cast", { ...server, tag: "Add", payload: `{"hunter2":1}` }))
    yield* Effect.flip(mutate("servers.cancelTimer", { ...server, id: "hunter2" }))
    yield* Effect.flip(mutate("jobs.remove", { type: "letters", id: "hunter2" }))
    yield* Effect.flip(mutate("jobs.pause", { type: "postgres://me:hunter2@host" }))
    assert.notInclude(yield* storedText, "hunter2")
    assert.deepStrictEqual((yield* records).map(({ error, input }) => `${error} ${Object.keys(input)}`), [
      "InvalidOption definition,tuid",
      "InvalidOption definition,tuid,tag",
      "NameNotFound definition,tuid",
      "JobNotFound type",
      "NameNotFound "
    ])
  })

  test("records and their index entries are deleted after the retention, and not before", function*() {
    const numbers = Effect.map(records, (rows) => rows.map(({ number }) => number))
    yield* Effect.andThen(cast("Add", "", ["ada"]), mutate("servers.kill", { definition: "Cart", tuid: "ada" }))
    yield* afterDays(399, pause)
    assert.deepStrictEqual(yield* numbers, [1, 2])
    yield* afterDays(401, pause)
    assert.deepStrictEqual(yield* numbers, [2, 3])
    assert.isFalse(yield* transact(withAttempt((tx) => AuditedServers.in(tx.prefix, []).has(tx, []))))
    yield* Effect.andThen(Admin.audit.setRetention("2200 days"), afterDays(2_000, pause))
    assert.strictEqual(yield* afterDays(2_000, Admin.audit.setRetention("1 day")), 2)
    assert.deepStrictEqual(yield* numbers, [4])
    assert.strictEqual((yield* Effect.flip(Admin.audit.setRetention(0)))._tag, "InvalidOption")
  })

  test("a record that a wrong clock has dated in the future expires with the next one", function*() {
    yield* Effect.all([afterDays(10_000, pause), pause, afterDays(399, pause)])
    assert.lengthOf(yield* records, 3)
    yield* afterDays(401, pause)
    assert.deepStrictEqual((yield* records).map(({ number }) => number), [3, 4])
  })

  test("a flood of denials leaves a limited number of records per day, and does not hide another user's", function*() {
    yield* pauseInDashboard(denying(undefined))
    yield* pauseInDashboard({ ...denying("mallory"), readOnly: true })
    assert.isEmpty(yield* records)
    assert.strictEqual(yield* pauseInDashboard(denying("mallory"), 35), 401)
    yield* pauseInDashboard(denying("eve"))
    yield* afterDays(1, pauseInDashboard(denying("mallory")))
    assert.deepStrictEqual((yield* records).map(({ user }) => user), [...Array(30).fill("mallory"), "eve", "mallory"])
  })

  test("a mutation is denied if its user cannot be identified", function*() {
    const status = yield* pauseInDashboard({
      authorize: () => Effect.succeed(true),
      identify: () => Effect.fail("down")
    })
    assert.deepStrictEqual([status, yield* isPaused], [401, false])
  })

  test("the dashboard lists the records in pages", function*() {
    for (const tuid of ["ada", "bob"]) {
      yield* Effect.andThen(cast("Add", "", [tuid]), mutate("servers.kill", { definition: "Cart", tuid }))
    }
    const fetchApp = yield* mountDashboard({ authorize: () => Effect.succeed(true) })
    const page = (cursor = "") =>
      Effect.flatMap(
        fetchApp(`/dgen/api/audit.list?limit=1&cursor=${cursor}`),
        (response) => Effect.promise((): Promise<any> => response.json())
      )
    const first = yield* page()
    assert.deepInclude(first.items[0], { operation: "servers.kill", input: { definition: "Cart", tuid: `["bob"]` } })
    const second = yield* page(first.cursor)
    assert.deepStrictEqual([second.items[0].input.tuid, second.cursor], [`["ada"]`, undefined])
  })
})
