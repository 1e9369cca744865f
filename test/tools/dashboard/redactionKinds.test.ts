/** Tests each kind of stored payload and result against a later version that redacts one of its fields. */
import { assert, describe } from "@effect/vitest"
import { Effect, Layer, Redacted, Schedule, Schema } from "effect"
import { Admin, DgenQueue, DgenServer, DgenWorkflow, Jobs, Tenant } from "effect-dgen"
import { Workflow } from "effect/workflow"
import { inspect } from "node:util"
import { otherTenantLayer } from "../../server/support.ts"
import { test, until } from "./support.ts"

type Codec = Schema.Codec<any, any>

const Plain = Schema.Struct({ name: Schema.String, token: Schema.String })
const Hidden = Schema.Struct({ name: Schema.String, token: Schema.Redacted(Schema.String) })
const value = { name: "Grace", token: "hunter2" }
const hiddenValue = { ...value, token: Redacted.make(value.token) }
const tuid = ["ada"]
const values = { values: true }

const print = (shown: unknown) => inspect(shown, { depth: Infinity })

/** Runs an effect in another tenant layer, and then closes that layer. */
const inOtherProcess = (effect: Effect.Effect<unknown, unknown, any>) =>
  Effect.scoped(
    Effect.flatMap(otherTenantLayer, (process) => Effect.provideContext(effect as Effect.Effect<unknown>, process))
  )

/** Asserts that each read shows the token before `upgrade`, and only the name after it. */
const assertHiddenBy = Effect.fnUntraced(function*(
  upgrade: Effect.Effect<unknown, unknown, any>,
  reads: Record<string, Effect.Effect<unknown, unknown, any>>
) {
  const shown = Object.entries(reads).map(([kind, read]) =>
    [kind, Effect.map(Tenant.transact(read as Effect.Effect<unknown>), print)] as const
  )
  for (const [, read] of shown) yield* until(read, (text) => text.includes(value.token))
  yield* inOtherProcess(Effect.andThen(
    upgrade,
    // A worker writes its manifest in the background.
    Effect.forEach(shown, ([, read]) => until(read, (text) => !text.includes(value.token)))
  ))
  for (const [kind, read] of shown) assert.include(yield* read, value.name, kind)
})

const account = (payload: Codec) => {
  const Account = (DgenServer.Service as any)()("Account", {
    hosted: true,
    history: 10,
    state: Schema.Int,
    messages: {
      Send: DgenServer.cast({ payload }),
      Crash: DgenServer.cast({ payload }),
      Hold: DgenServer.cast({ payload, locks: true }),
      Ended: DgenServer.cast({ payload: Jobs.Ended(payload) })
    },
    actions: { Mail: DgenServer.durable({ payload }) }
  })
  const behaviour = Account.behaviour({
    init: Effect.succeed(0),
    handlers: {
      Send: (payload: unknown) => DgenServer.noReply(1, [Account.action("Mail", payload)]),
      Crash: () => Effect.die("crash"),
      Hold: () => DgenServer.lock(2),
      Ended: () => DgenServer.noReply(3)
    }
  })
  const options = { deadLetterThreshold: 1, lockTimeout: "1 hour", restart: Schedule.forever, shutdownGrace: 0 }
  const handlers: Layer.Layer<never> = Layer.merge(
    Account.layerLocked({ Hold: () => Effect.never }),
    Account.layerActions({ Mail: () => Effect.die("refused") })
  ) as any
  return {
    Account,
    cast: (tag: string) => Tenant.transact(Account.castTx(tag, value, { tuid }) as Effect.Effect<void>),
    host: Layer.build(Layer.provide(Account.layerHost(behaviour, options) as Layer.Layer<never>, handlers))
  }
}

describe("a field that a later version redacts is hidden", () => {
  test(
    "in the history, dead letters, the locked message, the queue, continuations and durable actions",
    Effect.gen(function*() {
      const { Account, cast, host } = account(Plain)
      yield* host
      for (const tag of ["Send", "Crash", "Hold"]) yield* cast(tag)
      const Signups = Jobs.make("signups", { data: Plain })
      yield* Tenant.transact(Signups.add("ada", value, { onEnd: Account.continuation("Ended", { tuid }) }))
      yield* Layer.build(Signups.layerWorker(() => Effect.void))
      yield* until(
        Tenant.transact(Admin.servers.queue("Account", tuid)),
        ({ items }) => items.length === 1 && items[0]!.tag === "Ended"
      )
      yield* assertHiddenBy(account(Hidden).host, {
        history: Admin.servers.history("Account", tuid, values),
        deadLetters: Admin.deadLetters.list("Account", tuid, values),
        server: Admin.servers.get("Account", tuid, values),
        continuation: Admin.servers.queue("Account", tuid, values),
        durableActions: Admin.servers.durableActions("Account", tuid, values)
      })
    })
  )

  test(
    "in the dead letters that an earlier version reads",
    Effect.gen(function*() {
      const { Account, cast, host } = account(Plain)
      yield* Effect.andThen(host, cast("Crash"))
      yield* assertHiddenBy(account(Hidden).host, { deadLetters: DgenQueue.peekDeadLetters(Account.queue({ tuid })) })
    })
  )

  const flow = (schema: typeof Plain | typeof Hidden) =>
    Workflow.make("Flow", { payload: schema as typeof Plain, success: schema, error: schema, idempotencyKey: () => "" })
  const worker = (schema: typeof Plain | typeof Hidden, body: Effect.Effect<any, any>) =>
    Layer.build(Layer.provide(flow(schema).toLayer(() => body), DgenWorkflow.layer()))

  for (const [status, body] of [["succeeded", Effect.succeed(value)], ["failed", Effect.fail(value)]] as const) {
    test(
      `in the payload and result of a workflow that ${status}`,
      Effect.gen(function*() {
        const { executionId: id } = yield* Tenant.transact(DgenWorkflow.startTx(flow(Plain), value))
        const get = Admin.workflows.get("Flow", id, values)
        yield* inOtherProcess(
          Effect.andThen(worker(Plain, body), until(Tenant.transact(get), ({ result }) => result?.outcome === status))
        )
        yield* assertHiddenBy(worker(Hidden, body), { execution: get })
      })
    )
  }

  const Later = Workflow.make("Flow", { payload: Hidden, idempotencyKey: () => "later" })
  const starts = {
    startTx: Tenant.transact(DgenWorkflow.startTx(Later, hiddenValue)),
    execute: Effect.provide(Later.execute(hiddenValue, { discard: true }), DgenWorkflow.layer())
  }
  for (const [method, start] of Object.entries(starts)) {
    test(
      `in the payload of a workflow, if the later version only starts executions with ${method}`,
      Effect.gen(function*() {
        const { executionId: id } = yield* Tenant.transact(DgenWorkflow.startTx(flow(Plain), value))
        yield* assertHiddenBy(start, { execution: Admin.workflows.get("Flow", id, values) })
      })
    )
  }
})
