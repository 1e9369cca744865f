/** Tests the servers and the workflow of `examples/agent` in virtual time. */
import { assert } from "@effect/vitest"
import { ConfigProvider, Console, Effect, Layer, Logger, type Scope, Stream } from "effect"
import { Admin, MemoryBackend, Tenant } from "effect-dgen"
import { FetchHttpClient } from "effect/http"
import { AnswerWorker } from "../../../examples/agent/answer.ts"
import { Conversation, conversation } from "../../../examples/agent/conversation.ts"
import { OpenAiModel } from "../../../examples/agent/models/openAi.ts"
import { ScriptedModel } from "../../../examples/agent/models/scripted.ts"
import { Organisation, organisation } from "../../../examples/agent/organisation.ts"
import { type ConversationState, publicMessages, TOKEN_BUDGET } from "../../../examples/agent/protocol.ts"
import { itVirtual } from "../../support/itVirtual.ts"
import { startProcess } from "../../workflows/support.ts"
import { makeProvider } from "../fakeProvider.ts"
import { downtime, payloadsOf } from "../scenario.ts"

const tuid = ["acme", "test"] as const

const Store = Layer.provideMerge(Tenant.layer(["agent"]), MemoryBackend.layer)

const test = (title: string, body: Effect.Effect<void, unknown, Layer.Success<typeof Store> | Scope.Scope>) =>
  itVirtual(title, () => body.pipe(Effect.scoped, Effect.provide([Store, Logger.layer([])])), "5000 minutes")

const start = Effect.fnUntraced(function*(model: typeof OpenAiModel = ScriptedModel) {
  const payments: Array<string> = []
  const log = (line: string) => line.includes("paying") && payments.push(line)
  const startWorker = startProcess(
    Layer.provide(AnswerWorker, [model, Layer.succeed(Console.Console, { ...console, log })])
  )
  yield* Layer.build(Conversation.layerHost(conversation))
  const client = yield* Conversation.client({ tuid })
  const until = (holds: (state: typeof ConversationState.Type) => boolean) =>
    client.changes.pipe(
      Stream.takeUntil((state) => holds(state!)),
      Stream.runCollect,
      Effect.map((states) => states.at(-1)!)
    )
  const awaiting = until(({ transcript }) => transcript.at(-1)!.payment?.status === "awaiting")
  return {
    payments,
    startWorker,
    worker: yield* startWorker,
    ask: (text: string) => Effect.andThen(client.call("Ask", { text }), Effect.sleep("2 seconds")),
    decide: (approved: boolean) =>
      Effect.flatMap(awaiting, ({ transcript }) => client.call("Decide", { entryId: transcript.at(-1)!.id, approved })),
    stop: Effect.flatMap(client.state, (state) => client.call("Stop", { executionId: state!.executionId! })),
    transcript: Effect.map(
      until(({ executionId }) => executionId === null),
      ({ transcript }) => transcript.map(({ payment, text }) => payment?.status ?? text)
    )
  }
})

const tokensLeft = Effect.map(Tenant.transact(Organisation.stateTx(["acme"])), (state) => state!.tokensLeft)
const batches = Effect.map(
  Tenant.transact(Conversation.readEvents({ tuid })),
  ({ items }) => items.map(({ event }) => event.text)
)

test(
  "the agent charges for a stopped answer, whose text stays after its batches of tokens have expired",
  Effect.gen(function*() {
    const { ask, stop, transcript } = yield* start()
    yield* ask("hello")
    const before = yield* tokensLeft
    yield* Effect.delay(stop, "1 second")
    const [atStop, left] = [yield* batches, yield* tokensLeft]
    assert.isBelow(left, before)
    assert.isBelow(atStop.length, atStop.join("").split(" ").length / 2)
    yield* Effect.sleep("12 minutes")
    assert.deepStrictEqual(
      [yield* transcript, yield* batches, yield* tokensLeft],
      [["hello", atStop.join(""), "Stopped."], [], left]
    )
  })
)

test(
  "the agent ends an answer that uses up the budget, and begins no other",
  Effect.gen(function*() {
    const { ask, transcript } = yield* start()
    yield* Tenant.transact(organisation.callTx("Spend", TOKEN_BUDGET - 45, { tuid: ["acme"] }))
    yield* Effect.all([ask("one"), transcript, ask("two")])
    assert.deepStrictEqual((yield* transcript).slice(2), [
      "The token budget is used up.",
      "two",
      "The token budget is used up."
    ])
  })
)

test(
  "the agent pays nothing after the deadline, a stop, a removal by an operator or a refusal",
  Effect.gen(function*() {
    const { ask, decide, payments, stop, transcript } = yield* start()
    const remove = Tenant.transact(
      Effect.flatMap(
        Conversation.stateTx(tuid),
        (state) => Admin.workflows.remove("Answer", state!.executionId!, { force: true })
      )
    )
    for (const end of [Effect.void, stop, remove, decide(false)]) {
      yield* Effect.all([ask("pay 5 to Ada"), end, transcript])
    }
    const outcomes = (yield* transcript).filter((text) => !/^(pay|Note) /.test(text))
    assert.deepStrictEqual(outcomes, [
      "expired",
      "cancelled",
      "Stopped.",
      "cancelled",
      "Stopped by an operator.",
      "declined"
    ])
    assert.deepStrictEqual(payments, [])
  })
)

test(
  "the agent refuses a second decision, and a stop cancels an approved payment that has not begun",
  Effect.gen(function*() {
    const { ask, decide, payments, startWorker, stop, transcript, worker } = yield* start()
    yield* ask("pay 5 to Ada")
    worker.store.isDown = true
    yield* decide(true)
    const otherTab = yield* Conversation.client({ tuid })
    const entryId = (yield* otherTab.state)!.transcript.at(-1)!.id
    assert.strictEqual((yield* Effect.flip(otherTab.call("Decide", { entryId, approved: false })))._tag, "Refused")
    yield* Effect.andThen(stop, startWorker)
    assert.deepStrictEqual([yield* transcript, payments], [["pay 5 to Ada", "cancelled", "Stopped."], []])
  })
)

test(
  "the agent completes a payment with the same key if it is stopped and its process is then lost",
  Effect.gen(function*() {
    const { ask, decide, payments, startWorker, stop, transcript, worker } = yield* start()
    yield* Effect.all([ask("pay 5 to Ada"), decide(true), Effect.delay(stop, "1 second")])
    worker.store.isDown = true
    yield* startWorker
    assert.deepStrictEqual(yield* transcript, ["pay 5 to Ada", "paid", "Stopped."])
    assert.deepStrictEqual(payments, [payments[0], payments[0]])
  })
)

test(
  "the agent repeats a provider's response that is cut off, and returns the result of its tool call",
  Effect.gen(function*() {
    const call = (fragment: object) => ({ delta: { tool_calls: [{ function: fragment }] } })
    const end = { delta: {}, finish_reason: "stop" }
    const responses = [
      [{ delta: { content: "Cut" } }],
      [call({ name: "pay", arguments: `{"to":"Ada",` }), call({ arguments: `"cents":5}` }), end],
      [{ delta: { content: "Done" } }, { delta: { content: "." } }, end]
    ]
    const requests: Array<any> = []
    const fetch: typeof globalThis.fetch = async (_, init) => {
      requests.push(await new Response(init!.body).json())
      const chunks = responses.shift()!.map((choice) => `data: ${JSON.stringify({ choices: [choice] })}\n\n`)
      return new Response(`${chunks.join("")}data: [DONE]\n\n`)
    }
    const config = ConfigProvider.layer(ConfigProvider.fromUnknown({ OPENAI_API_KEY: "key" }))
    const { ask, decide, transcript } = yield* start(
      Layer.provide(OpenAiModel, [config, Layer.succeed(FetchHttpClient.Fetch, fetch)])
    )
    yield* Effect.andThen(ask("settle up"), decide(true))
    assert.deepStrictEqual(yield* transcript, ["settle up", "paid", "Done."])
    const [asked, answered] = requests[2].messages.slice(-2)
    assert.deepStrictEqual(answered, { role: "tool", tool_call_id: asked.tool_calls[0].id, content: `"paid"` })
    assert.hasAllKeys(requests[0].tools[0].function.parameters.properties, ["to", "cents"])
  })
)

test(
  "the agent does not repeat a payment after the bank may have forgotten its key",
  Effect.gen(function*() {
    const { ask, decide, payments, startWorker, transcript, worker } = yield* start()
    yield* Effect.all([ask("pay 5 to Ada"), decide(true), Effect.sleep("1 second")])
    worker.store.isDown = true
    yield* Effect.andThen(downtime("13 hours"), startWorker)
    assert.strictEqual((yield* transcript)[1], "unconfirmed")
    assert.lengthOf(payments, 1)
  })
)

for (const answer of [400, 307, "hangs", "is late"] as const) {
  test(
    `the agent ends its answer, and follows no redirect, if the model's provider always answers "${answer}"`,
    Effect.gen(function*() {
      const { fetch, redirectsFollowed } = yield* makeProvider(answer)
      const config = ConfigProvider.layer(ConfigProvider.fromUnknown({ OPENAI_API_KEY: "key" }))
      const { ask, transcript } = yield* start(
        Layer.provide(OpenAiModel, [config, Layer.succeed(FetchHttpClient.Fetch, fetch)])
      )
      yield* ask("hello")
      assert.deepStrictEqual([yield* transcript, redirectsFollowed()], [["hello", "The model is unavailable."], 0])
    })
  )
}

test(
  "the agent answers or refuses each generated request that is sent twice, and pays nothing",
  Effect.gen(function*() {
    const { payments, transcript } = yield* start()
    const client = yield* Conversation.client({ tuid })
    for (const tag of ["Ask", "Decide", "Stop"] as const) {
      for (const payload of yield* payloadsOf(publicMessages[tag].payload)) {
        const send = Effect.catchTag(client.call(tag as "Ask", payload), "Refused", () => Effect.void)
        yield* Effect.all([send, send, transcript])
      }
    }
    assert.notInclude(yield* transcript, "Something went wrong.")
    assert.deepStrictEqual(payments, [])
  })
)
