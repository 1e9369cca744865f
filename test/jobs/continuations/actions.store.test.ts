/** Tests the continuations of durable actions. */
import { assert, describe } from "@effect/vitest"
import { Effect, Layer, Schedule, Schema, Stream } from "effect"
import { Admin, DgenServer, Tenant } from "effect-dgen"
import { actionJobType } from "../../../src/internal/server/features/outbox/storage.ts"
import { makeTests, until } from "../../server/support.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import { atOnce } from "../../support/within.ts"
import { openLayer } from "../support.ts"

const ToolEnd = DgenServer.ActionEnded(Schema.String)

const definition = {
  hosted: true,
  state: Schema.Array(Schema.String),
  messages: {
    Run: DgenServer.call({ payload: Schema.Array(Schema.String) }),
    ToolEnded: DgenServer.cast({ payload: ToolEnd }),
    Ping: DgenServer.call(),
    Pinged: DgenServer.cast({ payload: DgenServer.ActionEnded() })
  }
} as const

const retry = Schedule.forever

class Agent extends DgenServer.Service<Agent>()("Agent", {
  ...definition,
  actions: {
    Tool: DgenServer.durable({
      payload: Schema.String,
      success: Schema.String,
      maxAttempts: 2,
      retry,
      onEnd: "ToolEnded"
    }),
    Ping: DgenServer.durable({ onEnd: "Pinged" })
  }
}) {}

/** An earlier version, in which the action returns no value. */
class OlderAgent extends DgenServer.Service<OlderAgent>()("Agent", {
  ...definition,
  actions: { Tool: DgenServer.durable({ payload: Schema.String }) }
}) {}

const behaviour = Agent.behaviour({
  init: Effect.succeed([]),
  handlers: {
    Run: (tools, log) => DgenServer.reply(undefined, log, tools.map((tool) => Agent.action("Tool", tool))),
    ToolEnded: ({ id, outcome }, log) =>
      DgenServer.noReply([...log, outcome._tag === "Succeeded" ? outcome.value.replace(id, "id") : outcome.error]),
    Ping: (_, log) => DgenServer.reply(undefined, log, [Agent.action("Ping")]),
    Pinged: ({ outcome }, log) => DgenServer.noReply([...log, `ping ${outcome._tag}`])
  }
})

const host = (tool: (name: string, context: DgenServer.DurableContext) => Effect.Effect<string, string>) =>
  Layer.effectDiscard(Layer.build(Layer.provide(
    Agent.layerHost(behaviour, { shutdownGrace: 0 }),
    Agent.layerActions({ Tool: tool, Ping: () => Effect.void })
  )))

const client = Agent.client({ tuid: ["ada"] })
const logOfLength = (length: number) =>
  Effect.flatMap(client, ({ state }) => Effect.map(until(state, (log) => log?.length === length), (log) => log!))

const TOOL_TYPE = actionJobType("Agent", "Tool")

storeSuite((name, backend) =>
  describe(`${name}: continuations of durable actions`, () => {
    const test = makeTests(backend, "action continuations")

    test(
      "a durable action whose value is too large to be stored is dead at once",
      Effect.gen(function*() {
        const runs: Array<string> = []
        yield* openLayer(host((tool) => Effect.sync(() => runs.push(tool) === 1 ? "x".repeat(4_000_001) : tool)))
        yield* (yield* client).call("Run", ["large", "next"])
        const [error, next] = yield* atOnce(logOfLength(2))
        assert.include(error, "JobTooLarge")
        assert.deepStrictEqual([next, runs], ["next", ["large", "next"]])
      })
    )
    test(
      "the server receives the value or the error of each durable action, in order",
      Effect.gen(function*() {
        yield* openLayer(
          host((tool, { id }) =>
            tool === "fails" ? Effect.fail("refused") : Effect.succeed(tool === "invalid" ? 7 as any : `${tool} ${id}`)
          )
        )
        const agent = yield* client
        yield* agent.call("Run", ["first", "fails", "invalid", "last"])
        yield* agent.call("Ping")
        const [first, failed, invalid, ...rest] = yield* logOfLength(5)
        assert.deepStrictEqual([first, ...rest], ["first id", "last id", "ping Succeeded"])
        assert.include(failed, "refused")
        assert.include(invalid, "Expected string")
        assert.deepStrictEqual(yield* Stream.runCollect(Admin.tenants.check()), [])
      })
    )

    test(
      "a requeued durable action ends again, and removing a dead one sends nothing",
      Effect.gen(function*() {
        let isBroken = true
        yield* openLayer(host((tool) => isBroken ? Effect.fail("refused") : Effect.succeed(tool)))
        const agent = yield* client
        yield* agent.call("Run", ["a", "b"])
        yield* logOfLength(2)
        const { items } = yield* Tenant.transact(Admin.durableActions.list(Agent, { state: "dead" }))
        // Both have ended in the same millisecond, so the list can have them in either order.
        const first = items.find(({ payload }) => JSON.stringify(payload).includes("\"a\""))!
        yield* Tenant.transact(Admin.durableActions.remove(Agent, first.id))
        isBroken = false
        yield* Admin.jobs.requeueAll(TOOL_TYPE)
        yield* agent.call("Run", ["c"])
        assert.deepStrictEqual((yield* logOfLength(4)).slice(2), ["b", "c"])
      })
    )

    test(
      "removing a running durable action without its definition sends Dead, and the next action runs",
      Effect.gen(function*() {
        yield* openLayer(host((tool) => tool === "next" ? Effect.succeed(tool) : Effect.never))
        yield* (yield* client).call("Run", ["x".repeat(150_000), "next"])
        yield* until(Tenant.transact(Admin.durableActions.counts(Agent)), ({ running }) => running === 1)
        yield* Admin.jobs.removeAll(TOOL_TYPE, { state: "running" })
        assert.deepStrictEqual(yield* logOfLength(2), ["the durable action was removed", "next"])
      })
    )

    test(
      "a version without the success schema leaves the action to a version that has it",
      Effect.gen(function*() {
        const stop = yield* openLayer(host(() => Effect.never))
        yield* (yield* client).call("Run", ["a"])
        yield* stop
        const older = OlderAgent.layerActions({ Tool: () => Effect.die("the older version ran the action") })
        const stopOlder = yield* openLayer(Layer.provide(OlderAgent.layerDurable(), older))
        const list = Tenant.transact(Admin.durableActions.list(Agent))
        yield* until(list, ({ items }) => items[0]!.error.includes("declares no success"))
        yield* stopOlder
        yield* openLayer(host(Effect.succeed))
        assert.deepStrictEqual(yield* logOfLength(1), ["a"])
      })
    )

    test(
      "a definition whose onEnd does not name a cast that accepts the end is rejected",
      Effect.sync(() => {
        for (const onEnd of ["Missing", "Run", "Note", 7]) {
          const define = () =>
            (DgenServer.Service() as any)("Agent", {
              state: Schema.Int,
              messages: { ...definition.messages, Note: DgenServer.cast({ payload: Schema.String }) },
              actions: { Tool: DgenServer.durable({ onEnd: onEnd as string }) }
            })
          assert.throws(define, /onEnd/)
        }
      })
    )
  })
)
