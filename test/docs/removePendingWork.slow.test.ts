/** Runs the script of docs/operations/backups.md that removes the pending work of a copy. */
import { assert, expect, it } from "@effect/vitest"
import { Effect, Layer, Logger, Schema } from "effect"
import { Admin, DgenServer, DgenWorkflow, Jobs, MemoryBackend, SqliteBackend, Tenant } from "effect-dgen"
import { Activity, DurableClock, Workflow } from "effect/workflow"
import * as path from "node:path"
import { assertConsistent } from "../jobs/queues.ts"
import { inOtherProcess } from "../jobs/support.ts"
import { itVirtual } from "../support/itVirtual.ts"
import { temporaryFolder } from "../support/temporary.ts"
import { markdownBlocks } from "./documents.ts"
import { importCode } from "./importCode.ts"

const { transact } = Tenant
const folder = temporaryFolder()

const SCRIPT = markdownBlocks("docs/operations/backups.md").find(({ code }) => code.includes("removePendingWork"))!.code

const removePendingWork: Effect.Effect<void, unknown, Tenant.Tenant> =
  (await importCode("remove-pending-work", `${SCRIPT.split("const Store")[0]}\nexport { removePendingWork }`))
    .removePendingWork

const Mails = Jobs.make("mails", { data: Schema.String })
const options = { payload: { id: Schema.String }, idempotencyKey: ({ id }: { readonly id: string }) => id }
const [Sale, Parcel] = [Workflow.make("Sale", options), Workflow.make("Parcel", options)]

class Order extends DgenServer.Service<Order>()("Order", {
  hosted: true,
  state: Schema.Null,
  messages: {
    Place: DgenServer.cast(),
    Remind: DgenServer.cast(),
    Sync: DgenServer.cast({ locks: true }),
    Charged: DgenServer.cast({ payload: DgenServer.ActionEnded(Schema.Null) }),
    Mailed: DgenServer.cast({ payload: Jobs.Ended(Schema.String) })
  },
  actions: {
    Charge: DgenServer.durable({ success: Schema.Null, onEnd: "Charged" }),
    Notify: DgenServer.durable({ payload: Schema.String })
  }
}) {}

const notify = (text: string) => DgenServer.noReply(null, [Order.action("Notify", text)])

const order = Order.behaviour({
  init: Effect.succeed(null),
  handlers: {
    Place: () =>
      DgenServer.noReply(null, [
        Order.action("Charge", undefined),
        Order.action("Notify", "confirmation"),
        Order.action("Charge", undefined)
      ]),
    Remind: () => notify("reminder"),
    Sync: () => DgenServer.lock(null),
    Charged: () => notify("refund after a charge"),
    Mailed: () => notify("refund after a mail")
  }
})

/** The application, which passes each of its side effects to `act`. */
const makeApp = (act: (name: string) => Effect.Effect<void>) =>
  Layer.mergeAll(
    Layer.provide(Order.layerHost(order, { shutdownGrace: 0, lockTimeout: "1 hour" }), [
      Order.layerActions({ Charge: () => Effect.as(act("charge"), null), Notify: act }),
      Order.layerLocked({ Sync: () => Effect.as(act("sync"), DgenServer.noReply(null)) })
    ]),
    Mails.layerWorker(({ data }) => act(data), { shutdownGrace: 0 }),
    Mails.layerCron("digest", { cron: "0 * * * *", data: "digest", missed: "all" }),
    Parcel.toLayer(() =>
      Effect.andThen(
        DurableClock.sleep({ name: "pack", duration: "10 minutes" }),
        Activity.make({ name: "ship", execute: act("ship") })
      )
    ),
    Sale.toLayer((payload) =>
      Activity.make({ name: "pay", execute: Effect.void }).pipe(
        Sale.withCompensation(() => Activity.make({ name: "refund", execute: act("refund of a sale") })),
        Effect.andThen(Parcel.execute(payload))
      )
    )
  ).pipe(Layer.provide(DgenWorkflow.layer({ shutdownGrace: 0 })))

/** Leaves every kind of pending work, and a missed occurrence, in a paused tenant that no process runs. */
const leavePendingWork = Effect.gen(function*() {
  const tuid = ["ada"]
  yield* inOtherProcess(Effect.provide(
    Effect.andThen(
      transact(Effect.all([
        Order.castTx("Place", undefined, { tuid }),
        Order.castTx("Sync", undefined, { tuid: ["bob"] }),
        Order.castLaterTx("Remind", undefined, { tuid, delay: "10 minutes" }),
        DgenWorkflow.startTx(Sale, { id: "sleeping" })
      ])),
      Effect.sleep("5 seconds")
    ),
    makeApp(() => Effect.never)
  ))
  yield* transact(Effect.all([
    Mails.add("running", "running mail", { onEnd: Order.continuation("Mailed", { tuid: ["eve"] }) }),
    Mails.add("later", "delayed mail", { delay: "10 minutes" }),
    Order.castTx("Place", undefined, { tuid: ["new"] }),
    DgenWorkflow.startTx(Sale, { id: "new" })
  ]))
  yield* Effect.scoped(inOtherProcess(Mails.accept()))
  yield* transact(Admin.tenants.pause())
  // This ends half past an hour, so no regular occurrence is due while the test observes the tenant.
  const millis = yield* Effect.clockWith((clock) => clock.currentTimeMillis)
  yield* Effect.sleep(90 * 60_000 - millis % 3_600_000)
})

const effectsAfterResume = Effect.gen(function*() {
  const effects = new Set<string>()
  yield* transact(Admin.tenants.resume())
  const app = makeApp((name) => Effect.sync(() => void effects.add(name)))
  yield* inOtherProcess(Effect.provide(Effect.sleep("20 minutes"), app))
  return [...effects]
})

const Store = Layer.provideMerge(Tenant.layer(["shop"]), [MemoryBackend.layer, Logger.layer([])])

itVirtual("without the script, the pending work has its effects after the resume", () =>
  Effect.gen(function*() {
    const expected = ["charge", "confirmation", "reminder", "sync", "running mail", "delayed mail", "digest", "ship"]
    assert.includeMembers(yield* Effect.andThen(leavePendingWork, effectsAfterResume), expected)
  }).pipe(Effect.provide(Store)), "600 minutes")

itVirtual("after the script, the resumed tenant sends no mail and refunds no card", () =>
  Effect.gen(function*() {
    yield* Effect.all([leavePendingWork, removePendingWork, assertConsistent])
    assert.deepStrictEqual(yield* effectsAfterResume, [])
  }).pipe(Effect.provide(Store)), "600 minutes")

for (const [runsAgain, expected] of [[false, ["digest"]], [true, []]] as const) {
  itVirtual(
    `occurrences missed after the script ${runsAgain ? "are removed by a second run" : "run"}`,
    () =>
      Effect.gen(function*() {
        yield* Effect.all([leavePendingWork, removePendingWork, Effect.sleep("2 hours")])
        if (runsAgain) yield* removePendingWork
        assert.deepStrictEqual(yield* effectsAfterResume, [...expected])
      }).pipe(Effect.provide(Store)),
    "600 minutes"
  )
}

it("the whole script refuses a tenant that is not paused, and empties one that is", async () => {
  const filename = path.join(folder, "staging.db")
  const script = SCRIPT.replace(`"staging.db"`, () => JSON.stringify(filename))
  const Copy = Layer.provide(Tenant.layer(["tickets"]), SqliteBackend.layer({ filename }))
  const run = <A, E>(effect: Effect.Effect<A, E, Tenant.Tenant>) => Effect.runPromise(Effect.provide(effect, Copy))
  await run(transact(Mails.add(1, "mail")))
  await expect(importCode("not-paused", script)).rejects.toMatch("not paused")
  assert.strictEqual((await run(transact(Mails.counts))).pending, 1)
  await run(transact(Admin.tenants.pause()))
  await importCode("paused", script)
  assert.strictEqual((await run(transact(Mails.counts))).pending, 0)
})
