/** Tests that no requeue of all dead letters repeats a call, and what the tools say about a dead call. */
import { assert, it } from "@effect/vitest"
import { Array, Effect, Layer, Logger, Schema } from "effect"
import { Admin, DgenQueue, DgenServer, SqliteBackend, Tenant } from "effect-dgen"
import * as path from "node:path"
import { Readable } from "node:stream"
import { runTo } from "../../../src/internal/tools/cli/rootCommand.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { until } from "../../support/until.ts"

class Account extends DgenServer.Service<Account>()("Account", {
  hosted: true,
  state: Schema.Int,
  messages: { Deposit: DgenServer.call(), Pay: DgenServer.call({ locks: true }), Credit: DgenServer.cast() }
}) {}

const tuid = ["ada"]
const queue = Account.queue({ tuid })
const list = Effect.map(Tenant.transact(Admin.deadLetters.list("Account", tuid, { limit: 200 })), ({ items }) => items)
const queueLength = Tenant.transact(DgenQueue.length(queue))

const crash = () => Effect.die("a bug")
const BadHost = Account.layerHost(
  Account.behaviour({
    init: Effect.succeed(0),
    handlers: { Deposit: crash, Credit: crash, Pay: (_, state) => DgenServer.lock(state) }
  }),
  { deadLetterThreshold: 1, lockTimeout: "1 minute" }
).pipe(Layer.provide(Account.layerLocked({ Pay: crash })))

/** Leaves dead calls, of which the first has locked, and two dead casts behind them. Returns the first call's error. */
const leaveDeadLetters = Effect.fnUntraced(function*(callCount: number) {
  const account = yield* Account.client({ tuid })
  const error = yield* Effect.flip(account.call("Pay"))
  for (const _ of Array.range(2, callCount)) yield* Effect.flip(account.call("Deposit"))
  yield* account.castAll([["Credit"], ["Credit"]])
  yield* until(queueLength, (length) => length === 0)
  return error
}, Effect.provide(BadHost))

type Cli = (command: string, answer?: string) => Effect.Effect<string>

/** Runs a test with a CLI. `answer` is what the operator types, or `undefined` if there is no terminal. */
const test = (title: string, steps: (cli: Cli) => Effect.gen.Return<void, unknown, Tenant.Tenant>) =>
  it.live(title, () => {
    const filename = path.join(temporaryFolder(), "accounts.db")
    const cli: Cli = Effect.fnUntraced(function*(command, answer) {
      const chunks: Array<string> = []
      const out = { write: (text: string) => chunks.push(text) }
      const input = answer === undefined ? undefined : Readable.from([`${answer}\n`])
      const args = [...command.split(" "), "--tenant", "app", "--store", `sqlite:${filename}`]
      yield* Effect.catch(
        runTo(args, { out, err: out, input }),
        ({ message }) => Effect.sync(() => chunks.push(message))
      )
      return chunks.join("")
    })
    const tenant = Layer.provide(Tenant.layer(["app"]), SqliteBackend.layer({ filename }))
    return Effect.provide(Effect.gen(() => steps(cli)), [tenant, Logger.layer([])])
  })

const REQUEUES = {
  "Admin.deadLetters.requeueAll": Admin.deadLetters.requeueAll("Account", tuid),
  "DgenQueue.requeueAll": DgenQueue.requeueAll(queue)
}

for (const [name, requeueAll] of Object.entries(REQUEUES)) {
  test(`${name} leaves calls in place and counts them, even if they fill a whole batch`, function*() {
    yield* leaveDeadLetters(101)
    const before = yield* list
    assert.deepStrictEqual(yield* requeueAll, { requeued: 2, callsLeft: 101 })
    assert.deepStrictEqual([yield* list, yield* queueLength], [before.slice(0, 101), 2])
  })
}

test("the CLI's requeue-all says how many calls it has left, and each can be requeued by its id", function*(cli) {
  yield* leaveDeadLetters(2)
  assert.match(yield* cli("dead-letters requeue-all Account ada"), /Requeued 2 dead letters .* Left 2 calls in place\./)
  const [first] = yield* list
  assert.include(yield* cli(`dead-letters requeue Account ada ${first!.id}`), "Requeued a dead letter")
  assert.strictEqual(yield* queueLength, 3)
})

const ADVICE = /may have given up or sent it again, and a locked handler may have acted\. Check .* requeue or remove/

test("the tools advise a check before a dead call is requeued or removed", function*(cli) {
  assert.include((yield* leaveDeadLetters(2)).message, "a locked handler may have acted")
  const [call, , cast] = yield* list
  const problems = yield* cli("tenants problems")
  assert.match(problems, ADVICE)
  assert.include(problems, "requeues the casts, and a workflow's call unless its handler may have acted")
  assert.match(yield* cli("dead-letters remove-all Account ada", "n"), ADVICE)
  for (const verb of ["requeue", "remove"]) {
    assert.match(yield* cli(`dead-letters ${verb} Account ada ${call!.id}`, "n"), ADVICE)
  }
  assert.notMatch(yield* cli(`dead-letters remove Account ada ${cast!.id}`, "n"), ADVICE)
  assert.lengthOf(yield* list, 4)
  assert.notMatch(yield* cli(`dead-letters requeue Account ada ${cast!.id}`, "n"), ADVICE)
})

test("the lists of dead letters tell calls from casts", function*(cli) {
  yield* leaveDeadLetters(2)
  assert.match(yield* cli("dead-letters list Account ada"), /Pay +call .*Deposit +call .*Credit +cast /s)
  const { items } = yield* Tenant.transact(DgenQueue.peekDeadLetters(queue))
  assert.deepStrictEqual(items.map(({ isCall }) => isCall), [true, true, false, false])
})
