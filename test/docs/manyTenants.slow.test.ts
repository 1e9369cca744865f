/** Runs the readiness check of docs/how-to/multi-tenancy.md, and "Moving one customer" of docs/operations/backups.md. */
import { assert, it } from "@effect/vitest"
import { type Context, Effect, Layer, Logger } from "effect"
import { Admin, Backend, MemoryBackend, SqliteBackend, Tenant } from "effect-dgen"
import { HttpRouter, HttpServerRequest } from "effect/http"
import * as path from "node:path"
import { CurrentTenant } from "../../src/internal/store/tenant/service.ts"
import { copy } from "../../src/internal/tools/cli/maintenance/copy.ts"
import { Chores, makeCustomerApp, next } from "../store/tenant/customerApp.ts"
import { addWork, makeApplication, WORK } from "../store/tenant/everyWork.ts"
import { itVirtual } from "../support/itVirtual.ts"
import { temporaryFolder } from "../support/temporary.ts"
import { until, untilTrue } from "../support/until.ts"
import { run } from "../tools/cli/run.ts"
import { markdownBlocks, read } from "./documents.ts"
import { importCode } from "./importCode.ts"

const codeWith = (text: string) =>
  markdownBlocks("docs/how-to/multi-tenancy.md").find(({ code }) => code.includes(text))!.code.split("const program")[0]

const recipe = await importCode(
  "tenant-readiness",
  `${codeWith("class Customers")}\n${codeWith("const Ready")}\nexport { Customers, Ready }`
)
const Customers: Context.Service<"Customers", Tenant.TenantMap<never, unknown>> = recipe.Customers
const Ready: Layer.Layer<never, unknown, "Customers" | HttpRouter.HttpRouter> = recipe.Ready

const quietly = Effect.provide([MemoryBackend.layer, Logger.layer([])])

/** Returns an effect that requests `/ready`, and returns the status. */
const makeCheck = Effect.fnUntraced(function*(customers: Tenant.TenantMap<never, unknown>) {
  const app = yield* HttpRouter.toHttpEffect(Layer.provide(Ready, Layer.succeed(Customers, customers)))
  const request = HttpServerRequest.fromWeb(new Request("http://shop.example/ready"))
  return Effect.map(Effect.provideService(app, HttpServerRequest.HttpServerRequest, request), ({ status }) => status)
})

itVirtual(
  "every process stays ready after someone has removed the tenant of the readiness check",
  () =>
    Effect.gen(function*() {
      const maps = yield* Effect.replicateEffect(Tenant.makeMap(["customers"], () => Layer.empty), 2)
      const checkAll = Effect.all(yield* Effect.forEach(maps, makeCheck))
      assert.deepStrictEqual(yield* checkAll, [200, 200])
      assert.isTrue(yield* maps[0]!.remove("readiness-probe"))
      assert.deepStrictEqual(yield* checkAll, [200, 200])
    }).pipe(Effect.scoped, quietly)
)

const FAULTS = {
  fails: Effect.fail("no licence"),
  throws: Effect.die("a typo"),
  hangs: Effect.never
}

for (const [fault, broken] of Object.entries(FAULTS)) {
  itVirtual(
    `the readiness check fails if the layer of every tenant ${fault}, and not if that of one customer does`,
    () =>
      Effect.gen(function*() {
        const statusIf = Effect.fnUntraced(function*(isBroken: (id: string) => boolean) {
          const lookup = (id: string) => Layer.effectDiscard<void, string, never>(isBroken(id) ? broken : Effect.void)
          const customers = yield* Tenant.makeMap(["customers"], lookup)
          yield* customers.create("acme")
          return yield* Effect.flatten(makeCheck(customers))
        }, Effect.scoped)
        assert.deepStrictEqual([yield* statusIf(() => true), yield* statusIf((id) => id === "acme")], [503, 200])
      }).pipe(quietly)
  )
}

/** Starts two deployments, of which the first has two customers. `commands` are those of the documented steps. */
const prepareMove = Effect.gen(function*() {
  const folder = temporaryFolder()
  const ran: Array<string> = []
  const deploy = Effect.fnUntraced(function*(name: string) {
    const { layer } = makeCustomerApp((data) => Effect.sync(() => void ran.push(`${data} on ${name}`)))
    const backend = yield* Layer.build(SqliteBackend.layer({ filename: path.join(folder, name) }))
    return yield* Effect.provide(Tenant.makeMap(["customers"], () => layer), backend)
  })
  const [first, second] = [yield* deploy("OLD_URL"), yield* deploy("NEW_URL")]
  yield* Effect.forEach(["acme", "globex"], first.create)
  yield* Effect.provide(next, first.get("acme"))
  const section = read("docs/operations/backups.md").split("### Moving one customer")[1]!
  const [pause, ...commands] = section.match(/(?<=`npx effect-dgen )[^`]+/g)!
  const notes: Array<string> = []
  const execute = Effect.fnUntraced(function*(command: string) {
    const args = command.split(" ").map((arg) =>
      arg.replace(/"\$(\w+)"/, (_, name) => `sqlite:${path.join(folder, name)}`)
    )
    yield* run(args, { write: (text) => notes.push(text) })
    return yield* Effect.provide(next, first.get("globex"))
  })
  yield* execute(pause!)
  yield* Effect.provide(
    Effect.andThen(
      until(Effect.map(CurrentTenant, ({ gate }) => gate.isPaused), Boolean),
      Tenant.transact(Chores.add(1, "mail"))
    ),
    first.get("acme")
  )
  return { commands, execute, first, notes, ran, second }
})

it.live("the documented move of one customer runs a pending job only on the target, while another customer is served", () =>
  Effect.gen(function*() {
    const { commands, execute, first, notes, ran, second } = yield* prepareMove
    assert.deepStrictEqual(yield* Effect.forEach(commands, execute), [2, 3, 4])
    assert.notInclude(notes.join(), "warning")
    assert.strictEqual(yield* Effect.provide(next, second.get("acme")), 2)
    yield* untilTrue(() => ran.length > 0)
    assert.isTrue(yield* first.remove("acme"))
    assert.deepStrictEqual(ran, ["mail on NEW_URL"])
  }).pipe(Effect.scoped, Effect.provide(Logger.layer([]))))

it.live("if the target's deployment has the tenant open, the move succeeds after removing the customer there", () =>
  Effect.gen(function*() {
    const { commands: [, copyTenant, resume], execute, ran, second } = yield* prepareMove
    yield* second.create("acme")
    yield* Effect.replicateEffect(Effect.provide(next, second.get("acme")), 5)
    assert.include(String(yield* Effect.flip(execute(copyTenant!))), "is not empty")
    yield* second.remove("acme")
    yield* Effect.forEach([copyTenant!, resume!], execute)
    assert.strictEqual(yield* Effect.provide(next, second.get("acme")), 2)
    yield* untilTrue(() => ran.length > 0)
    assert.deepStrictEqual(ran, ["mail on NEW_URL"])
  }).pipe(Effect.scoped, Effect.provide(Logger.layer([]))))

itVirtual(
  "a minute after a pause, a running application writes nothing that makes a long copy fail",
  () =>
    Effect.gen(function*() {
      const done = new Set<string>()
      yield* makeApplication((work) => done.add(work)).start
      yield* addWork
      yield* untilTrue(() => WORK.every((work) => done.has(work)))
      yield* Tenant.transact(Admin.tenants.pause())
      yield* Effect.sleep("1 minute")
      const backend = yield* Backend.Backend
      const at = (name: string) => ({ backend, name, path: [name] })
      const { rows } = yield* copy(at("source"), at("target"), {
        restart: false,
        progress: () => Effect.sleep("3 minutes")
      })
      assert.isAbove(rows, 0)
    }).pipe(Effect.scoped, Effect.provide(Tenant.layer(["source"])), quietly),
  "60 minutes"
)
