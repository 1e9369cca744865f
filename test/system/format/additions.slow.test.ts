/** This release works beside the fields and tables that a later one may add without a new format (decision 33). */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Layer, Logger, Result, Stream } from "effect"
import {
  Admin,
  type Backend,
  Deployment,
  MemoryBackend,
  SqliteBackend,
  Tenant,
  type Transaction,
  Tuple
} from "effect-dgen"
import { TestClock } from "effect/testing"
import * as path from "node:path"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { overwrite, rowsUnder } from "../../server/support.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { withVirtualTime } from "../../support/virtualTime.ts"
import { run as runCli } from "../../tools/cli/run.ts"
import { isAdded, readExtendedDumps } from "./additions.ts"
import * as Crashes from "./crashes.ts"
import * as Dump from "./dump.ts"
import { finish } from "./finish.ts"
import { readDumps } from "./fixtures.ts"
import { load } from "./rows.ts"
import * as Scenario from "./scenario.ts"

const folder = temporaryFolder()

const { transact } = Tenant

const inFixture = <A, E, R>(dumps: ReadonlyArray<string>, tenant: Array<string>, effect: Effect.Effect<A, E, R>) =>
  Effect.andThen(load(dumps), Effect.provide(Effect.scoped(effect), Tenant.layer(tenant))).pipe(
    Effect.provide([Layer.fresh(MemoryBackend.layer), Logger.layer([])])
  )

/** Returns the rows of the added tables whose keys begin with these elements. */
const addedUnder = (...elements: Tuple.Tuple) =>
  Effect.flatMap(
    CurrentTenant,
    ({ prefix }) =>
      Effect.map(
        rowsUnder(Tuple.pack([1, ...elements], prefix)),
        (rows) =>
          rows.filter(isAdded).map(({ key, value }) => ({ key: Dump.escape(key.subarray(prefix.length)), value }))
      )
  )

const ask = (query: Effect.Effect<unknown, unknown, Transaction.Transaction>) => Effect.result(transact(query))

/** Asks the admin operations, on which the CLI and the dashboard are built, about everything in a tenant. */
const inspect = Effect.gen(function*() {
  const options = { values: true }
  const servers = yield* Stream.runCollect(Admin.servers.listAll())
  const { items: types } = yield* transact(Admin.jobs.types())
  const executions = yield* Stream.runCollect(Admin.workflows.listAll())
  for (const list of [servers, types, executions]) assert.isNotEmpty(list)
  const answers: Array<unknown> = [servers, types, executions]
  for (const { definition, tuid: { text } } of servers) {
    const tuid = Result.getOrThrow(Admin.parseTuid(text))
    const { durableActions, events, get, history, queue, state, timers } = Admin.servers
    for (const query of [get, state, queue, timers, history, events, durableActions, Admin.deadLetters.list]) {
      answers.push(yield* ask(query(definition, tuid, options)))
    }
  }
  for (const { type } of types) {
    answers.push(yield* ask(Admin.jobs.list(Result.getOrThrow(Admin.parseElement(type.text)), options)))
  }
  for (const { id, workflow } of executions) {
    answers.push(yield* ask(Admin.workflows.get(workflow, id, options)))
    answers.push(yield* ask(Admin.workflows.retry(workflow, id, { dryRun: true })))
  }
  const workers = Layer.mergeAll(Scenario.orderHost(() => Effect.void), Scenario.workflowWorkers, Crashes.reviewWorker)
  answers.push(
    yield* ask(Admin.search("ada")),
    yield* ask(Admin.tenants.stats()),
    yield* Admin.tenants.problems(),
    yield* ask(Admin.tenants.activity()),
    yield* Admin.processes.list(),
    yield* ask(Admin.audit.list()),
    yield* Deployment.check(workers)
  )
  // The additions take space.
  const json = JSON.stringify(answers, (name, value) => name === "bytes" || name === "sizeBytes" ? undefined : value)
  return JSON.parse(json)
})

describe("the additions of a later release", () => {
  it.live("a process finishes all work beside added fields and tables, and deletes no table of an object that remains", () =>
    Effect.gen(function*() {
      const dumps = readExtendedDumps()
      const store = Layer.succeedContext(yield* Layer.build(MemoryBackend.layer))
      yield* finish(store, load(dumps), ({ kind }) => kind === "unknown")
      for (const owner of [["!added"], ["d", "Order", "!added"], ["j", "emails"], ["s", "Order", ["ada"]]]) {
        const added = yield* inFixture(dumps, Scenario.PATH, addedUnder(...owner))
        assert.isNotEmpty(added)
        const read = Effect.provide(addedUnder(...owner), Layer.provideMerge(Tenant.layer(Scenario.PATH), store))
        assert.deepStrictEqual(yield* read, added)
      }
    }))

  for (const tenant of [Scenario.PATH, Crashes.PATH]) {
    it.effect(`the tools give the same answers about the tenant "${tenant}" with and without additions`, () =>
      Effect.gen(function*() {
        yield* TestClock.setTime(1_700_007_200_000)
        const expected = yield* inFixture(readDumps(), tenant, inspect)
        assert.deepStrictEqual(yield* inFixture(readExtendedDumps(), tenant, inspect), expected)
      }))
  }

  it.live("the first page of an execution's steps is the same beside a large added table", () =>
    inFixture(
      readDumps(),
      Scenario.PATH,
      Effect.gen(function*() {
        const { prefix } = yield* CurrentTenant
        const id = yield* Scenario.Checkout.executionId({ n: 1 })
        const readSteps = Effect.map(transact(Admin.workflows.get("Checkout", id)), ({ steps }) => steps)
        const expected = yield* readSteps
        assert.isNotEmpty(expected.items)
        yield* overwrite(Array.from({ length: 3_000 }, (_, n) => ({
          op: "set",
          key: Tuple.pack([1, "f", "Checkout", "history", id, "!added", n], prefix),
          value: Uint8Array.of(1)
        })))
        assert.deepStrictEqual(yield* readSteps, expected)
      })
    ))

  it.live("a kill, a purge and the removal of an execution delete the added rows in the object's range", () =>
    inFixture(
      readExtendedDumps(),
      Scenario.PATH,
      Effect.gen(function*() {
        const id = yield* Scenario.Checkout.executionId({ n: 1 })
        const removals = [
          [["s", "Order", ["ada"]], Admin.servers.kill("Order", ["ada"])],
          [["s", "Order", ["locked"]], Admin.servers.purge("Order", { prefix: ["locked"] })],
          [["f", "Checkout", "history", id], transact(Admin.workflows.remove("Checkout", id))]
        ] as const
        for (const [owner, remove] of removals) {
          assert.isNotEmpty(yield* addedUnder(...owner))
          yield* remove
          assert.deepStrictEqual(yield* addedUnder(...owner), [])
        }
      })
    ))

  it.live("a termination leaves the added rows of a server until it is purged, and a job has no range to clear", () =>
    withVirtualTime(inFixture(
      [],
      Scenario.PATH,
      Effect.gen(function*() {
        const { prefix } = yield* CurrentTenant
        const [server, job] = [["s", "Order", ["ada"]], ["j", "emails", "job", 1]]
        yield* Layer.build(Scenario.orderHost(() => Effect.void))
        const ada = yield* Scenario.order("ada")
        yield* Effect.all([ada.call("Echo", 1), transact(Scenario.Emails.add(1, ""))])
        yield* overwrite([server, job].map((owner) => ({
          op: "set",
          key: Tuple.pack([1, ...owner, "!added"], prefix),
          value: Uint8Array.of(1)
        })))
        yield* Effect.all([ada.cast("Close"), transact(Admin.jobs.remove("emails", 1)), Scenario.settle])
        assert.isUndefined(yield* ada.state)
        for (const owner of [server, job]) assert.lengthOf(yield* addedUnder(...owner), 1)
        yield* Admin.servers.purge("Order", { prefix: ["ada"] })
        assert.isEmpty(yield* addedUnder(...server))
      })
    )))

  it.live("copy copies the added rows, and tenants check lists each as unknown and succeeds", () =>
    Effect.gen(function*() {
      const [source, target] = ["source.db", "target.db"].map((name) => path.join(folder, name)) as [string, string]
      const inStore = <A, E>(filename: string, effect: Effect.Effect<A, E, Backend.Backend>) =>
        Effect.provide(effect, SqliteBackend.layer({ filename }))
      const readAdded = Effect.provide(addedUnder(), Tenant.layer(Crashes.PATH))
      const cli = (...args: Array<string>) => runCli(args, { write: () => true })
      const added = yield* inStore(source, Effect.andThen(load(readExtendedDumps()), readAdded))

      const output = yield* cli("tenants", "check", "--store", `sqlite:${source}`, "--tenant", "crashes", "--json")
      const lines = output.trim().split("\n").map((line) => JSON.parse(line))
      assert.strictEqual(lines.pop().problems, 0)
      assert.deepStrictEqual(lines.map(({ kind }) => kind), added.map(() => "unknown"))

      yield* cli("copy", "--from", `sqlite:${source}`, "--to", `sqlite:${target}`, "--tenant", "crashes", "--yes")
      // The rows of a process have no meaning in another store.
      const isOfProcess = ({ key }: { readonly key: string }) => key.startsWith(Dump.escape(Tuple.pack([1, "p"])))
      assert.deepStrictEqual(yield* inStore(target, readAdded), added.filter((row) => !isOfProcess(row)))
    }))
})
