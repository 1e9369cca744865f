/** Runs the listings of docs/guides/mailboxes.md, with a replay at every wake-up. */
import { assert, it } from "@effect/vitest"
import { Console, type Duration, Effect, Layer, Logger } from "effect"
import { Admin, DgenWorkflow, Tenant } from "effect-dgen"
import { DgenTest } from "effect-dgen/testing"
import { TestClock } from "effect/testing"
import { markdownBlocks } from "./documents.ts"
import { importCode } from "./importCode.ts"

const code = markdownBlocks("docs/guides/mailboxes.md").map(({ code }) => code).join("\n")
const { Chat, ChatWorker, post, sendAndStart, take, takeAll, User, UserHost } = await importCode(
  "mailboxes",
  `${code}\nexport { Chat, ChatWorker, post, sendAndStart, take, takeAll, User, UserHost }`
)

const pass = (duration: Duration.Input) => Effect.andThen(TestClock.adjust(0), TestClock.adjust(duration))

const message = (id: string) => ({ id, text: id })

const chats = Effect.map(
  Tenant.transact(Admin.workflows.list({ workflow: "Chat" })),
  ({ items }) => items.map(({ idempotencyKey, status }) => `${idempotencyKey} ${status}`).toSorted()
)

/** Each test ends without an unsettled execution. Its body receives the printed lines. */
const test = (
  title: string,
  workers: Layer.Layer<never>,
  body: (lines: Array<string>) => Effect.gen.Return<void, any, any>
) =>
  it.effect(title, () => {
    const lines: Array<string> = []
    const App = workers.pipe(
      Layer.provideMerge(DgenWorkflow.layer({ maxCachedRuns: 0 })),
      Layer.provideMerge(DgenTest.layer()),
      Layer.provideMerge(Logger.layer([])),
      Layer.provideMerge(Layer.succeed(Console.Console, { ...console, log: (line: string) => void lines.push(line) }))
    )
    return Effect.gen(function*() {
      yield* Effect.gen(() => body(lines))
      assert.isEmpty((yield* Tenant.transact(Admin.workflows.unsettled())).items)
    }).pipe(Effect.provide(App)) as Effect.Effect<void>
  })

test("a conversation answers each message once, and ends after a quiet day", ChatWorker, function*(lines) {
  const results = yield* Effect.forEach([..."aab"], (id) => post("1", message(id)))
  yield* pass("25 hours")
  const { reason } = yield* Effect.flip<void, { reason: string }, never>(post("1", message("c")))
  assert.deepStrictEqual([results, lines, reason], [["stored", "duplicate", "stored"], ["a", "b"], "ended"])
})

test("an interrupted conversation answers the messages that wait", ChatWorker, function*(lines) {
  yield* Effect.andThen(post("1", message("a")), pass("1 hour"))
  const id = yield* Chat.executionId({ chatId: "1" })
  const sendAndInterrupt = Effect.all([
    sendAndStart("1", message("b")) as Effect.Effect<void>,
    DgenWorkflow.interruptTx(Chat, id)
  ])
  yield* Effect.andThen(Tenant.transact(sendAndInterrupt), pass("1 hour"))
  assert.deepStrictEqual([lines, yield* chats], [["a", "b"], ["1 interrupted"]])
})

const batches: Array<string> = []
const BatchWorker = Chat.toLayer(() =>
  Effect.map(
    Effect.replicateEffect(Effect.uninterruptibleMask((restore) => takeAll(restore(take))), 2),
    (all: Array<any>) => void batches.push(...all.map((batch) => batch.map(({ id }: { id: string }) => id).join("")))
  )
)

test("takeAll returns the values that wait as one batch", BatchWorker, function*() {
  yield* Tenant.transact(Effect.forEach([..."abc"], (id) => sendAndStart("1", message(id))))
  yield* Effect.all([pass("1 hour"), post("1", message("d")), pass("1 hour")])
  assert.deepStrictEqual(batches, ["abc", "d"])
})

test(
  "the server begins the next conversation, and drops a repeat",
  Layer.merge(ChatWorker, UserHost),
  function*(lines) {
    const user = yield* User.client({ tuid: ["ada"] })
    for (const [id, pause] of [["a", "1 hour"], ["b", "25 hours"], ["a", "1 hour"], ["c", "1 hour"]] as const) {
      yield* Effect.andThen(user.cast("Post", message(id), { idempotencyKey: id }), pass(pause))
    }
    assert.deepStrictEqual([lines, yield* chats], [[..."abc"], ["ada/1 succeeded", "ada/2 suspended"]])
  }
)
