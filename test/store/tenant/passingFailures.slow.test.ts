/** Tests that no operation gives up on a retryable error of the store that passes within the 30 seconds of retries. */
import { assert, describe } from "@effect/vitest"
import { Cause, Clock, Context, Effect, Exit, Layer, Logger, Record, type Scope, Stream } from "effect"
import { Admin, Backend, BackendError, Deployment, Jobs, MemoryBackend, Tenant } from "effect-dgen"
import * as Directory from "../../../src/internal/backend/shared/directory.ts"
import { cleanKilledEvents } from "../../../src/internal/server/features/events/maintenance.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { OPERATIONS } from "../../../src/internal/tools/admin/all/operations.ts"
import { runMutation } from "../../../src/internal/tools/admin/audit/auditedMutation.ts"
import * as Input from "../../../src/internal/tools/admin/operation/input.ts"
import { type Any, execute, type Mutation, pages } from "../../../src/internal/tools/admin/operation/operation.ts"
import { address, behaviour, Hosted } from "../../backend/operations.ts"
import { failWith } from "../../support/commits.ts"
import { itVirtual } from "../../support/itVirtual.ts"
import { measure, Tasks, write } from "../../support/outage.ts"
import { NIGHTLY } from "../../support/tier.ts"
import { CASES, type Fields, seed } from "../../tools/admin/auditCases.ts"
import { cartHostLayer } from "../../tools/dashboard/support.ts"

const REASONS = ["Unavailable", "TransactionTooOld", "Conflict"] as const

/** Two such runs fit into the retries of one transaction. */
const RUN_MILLIS = 12_000

/** Longer than the delay between two retries. */
const PAUSE_MILLIS = 1_000

/**
 * Fails the requests of one operation, in runs that alternate with pauses. A fiber whose request has passed meets a
 * new run at its next one, so that the later transactions of an operation are tested too.
 */
interface Fault {
  reason: typeof REASONS[number] | undefined
  readonly startMillis: number
  /** The start of the latest run of each fiber, by its id. */
  readonly ownStarts: Map<number, number | "next request">
}

const CurrentFault = Context.Reference<Fault | undefined>("test/CurrentFault", { defaultValue: () => undefined })

const injectFault = Effect.gen(function*() {
  const fault = yield* CurrentFault
  if (fault?.reason === undefined) return
  const [now, id] = [yield* Clock.currentTimeMillis, yield* Effect.fiberId]
  const latest = fault.ownStarts.get(id) ?? fault.startMillis
  const startMillis = latest === "next request" ? now : latest
  const passes = (now - startMillis) % (RUN_MILLIS + PAUSE_MILLIS) >= RUN_MILLIS
  fault.ownStarts.set(id, passes ? "next request" : startMillis)
  if (passes) return
  return yield* new BackendError.BackendError({ reason: new BackendError[fault.reason]({ message: "injected" }) })
})

/** Has what a remote store has beside transactions: a directory on top of them, commit markers and an inspection. */
const FaultyBackend = Layer.effect(
  Backend.Backend,
  Effect.map(Backend.Backend, (backend): Backend.Backend["Service"] => {
    const begin = Effect.andThen(injectFault, backend.begin)
    return {
      ...backend,
      name: "faulty",
      commitCanBeUnknown: true,
      begin,
      directory: Directory.make(begin),
      inspection: {
        isReadOnly: false,
        problems: () => Effect.as(injectFault, []),
        sizes: (ranges) => Effect.succeed(ranges.map(() => 0))
      }
    }
  })
).pipe(Layer.provide(MemoryBackend.layer))

type Services = Tenant.Tenant | Backend.Backend | Scope.Scope
type Operation = Effect.Effect<unknown, unknown, Services>

/** Runs `body` for each reason. It passes its operations to `run`, and the test fails with those that have failed. */
const forEachReason = (
  subject: string,
  body: (run: (name: string, operation: Operation) => Operation) => Operation
) => {
  for (const reason of REASONS) {
    itVirtual(`${subject} outlast a run of ${reason} before each of their transactions`, () => {
      const failures: Array<string> = []
      const run = Effect.fnUntraced(function*(name: string, operation: Operation) {
        const fault: Fault = { reason, startMillis: yield* Clock.currentTimeMillis, ownStarts: new Map() }
        const exit = yield* Effect.exit(Effect.provideService(operation, CurrentFault, fault))
        // The fibers that the operation has started keep its context.
        fault.reason = undefined
        if (Exit.isFailure(exit)) failures.push(`${name}: ${Cause.squash(exit.cause)}`)
      })
      return Effect.map(body(run), () => assert.deepStrictEqual(failures, [])).pipe(
        Effect.scoped,
        Effect.provide(Layer.provideMerge(Tenant.layer(["shop"]), FaultyBackend)),
        Effect.provide(Logger.layer([]))
      )
    }, "600 minutes")
  }
}

forEachReason("the operations on tenants", (run) =>
  Effect.gen(function*() {
    yield* run("the first transaction", write)
    yield* run("Tenant.layer", Effect.provide(write, Tenant.layer(["shop", "new"])))
    yield* run("Tenant.runUntilIdle", Tenant.runUntilIdle({ timeout: "1 hour" }))
    yield* run("Admin.tenants.list", Admin.tenants.list())
    yield* Tenant.transact(Tasks.add("job", 1))
    yield* run("Admin.tenants.check", Stream.runDrain(Admin.tenants.check()))
    yield* run("Deployment.check", Deployment.check(cartHostLayer))
    yield* run("Tenant.remove", Tenant.remove(["shop", "new"]))
  }))

forEachReason("the operations of servers and jobs", (run) =>
  Effect.gen(function*() {
    yield* run("a host", Layer.build(Hosted.layerHost(behaviour)))
    const client = yield* Hosted.client(address)
    const timeout = "1 hour"
    yield* run("call", client.call("Add", undefined, { timeout, idempotencyKey: "key" }))
    yield* run("cast", client.cast("Bump"))
    yield* run("castLater", client.castLater("Bump", undefined, { delay: "1 day" }))
    yield* run("state", client.state)
    yield* run("result", client.result("key"))
    yield* run("changes", Stream.runHead(client.changes))
    yield* run("the CLI's kill", cleanKilledEvents(yield* CurrentTenant, "Hosted"))
    yield* run("add", Tenant.transact(Effect.all([Tasks.add("first", 1), Tasks.add("second", 2)])))
    yield* run("accept", Tasks.accept({ timeout }))
    const subscription = yield* Tasks.subscribe("first")
    yield* run("subscribe", Tasks.subscribe("second"))
    yield* run("wait", Jobs.wait(subscription, { state: "running", timeout }))
    yield* run("removeAll", Tasks.removeAll({ state: "pending" }))
    yield* run("a worker", Layer.build(Tasks.layerWorker(() => Effect.void)))
    yield* run("a schedule", Layer.build(Tasks.layerCron("yearly", { cron: "0 3 1 1 *", data: 1 })))
  }))

/** A value for each argument of the queries and lists. */
const ARGUMENTS = {
  text: "ada",
  definition: "Order",
  tuid: `["poisoned"]`,
  index: "paid",
  version: "1",
  key: "true",
  name: "revenue",
  type: `"letters"`,
  workflow: "Invoice",
  id: `"ends"`
}

describe("tools", NIGHTLY, () =>
  forEachReason("the admin operations", (run) =>
    Effect.gen(function*() {
      yield* seed
      const { items: [execution] } = yield* Tenant.transact(Admin.workflows.list({ workflow: "Invoice" }))
      const operations = OPERATIONS as ReadonlyArray<Any>
      for (const operation of operations) {
        if (operation.kind === "mutation") continue
        const fields = Record.filter(
          operation.name.startsWith("workflows") ? { ...ARGUMENTS, id: execution!.id } : ARGUMENTS,
          (_, name) => Input.argumentNames(operation).includes(name)
        )
        const input = yield* Input.decodeNamed(operation, fields)
        const read: Operation = operation.kind === "query"
          ? execute(operation, input)
          : pages(operation, input)(10, undefined, 10)
        yield* run(operation.name, read)
      }
      for (const [name, request] of Object.entries(CASES)) {
        const mutation = operations.find((operation) => operation.name === name) as Mutation
        const input = yield* Input.decodeNamed(mutation, Effect.isEffect(request) ? yield* request : request as Fields)
        yield* run(name, runMutation(mutation, input, { tool: "cli" }))
      }
    })))

for (const reason of ["Unavailable", "Conflict"] as const) {
  itVirtual(
    `the opening of a tenant gives up on a lasting ${reason} after 30 seconds`,
    () =>
      Effect.map(
        measure(Directory.make(failWith(reason)).open(["shop"])),
        (millis) => assert.closeTo(millis, 30_000, 500)
      )
  )
}
