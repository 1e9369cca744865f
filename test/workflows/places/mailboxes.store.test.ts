/** Tests that no value in the mailbox of an execution that waits for a place is lost unnoticed. */
import { assert } from "@effect/vitest"
import { Effect, Schema } from "effect"
import { Admin, DgenWorkflow, DurableMailbox, Tenant } from "effect-dgen"
import { workflowSuite } from "../support.ts"
import { Deploy, get, go, idOf, interrupt, start, Trace, untilHeld } from "./deployments.ts"

const { transact } = Tenant

const Notes = DurableMailbox.make("notes", { payload: Schema.String, idempotencyKey: (note) => note })

const send = (key: string, value: string) => DurableMailbox.sendTx(Notes, { workflow: Deploy, key, value })

const interruptTx = (id: string) => Effect.map(idOf(id), (executionId) => DgenWorkflow.interruptTx(Deploy, executionId))

/** Returns the numbers of the values that are listed for an operator. */
const readListed = Effect.map(
  transact(Admin.workflows.unsettled()),
  ({ items }) => items.map(({ summary }) => /\d+(?: to \d+)?/.exec(summary)?.[0])
)

workflowSuite("places and mailboxes", (test) => {
  test(
    "values neither start a waiter nor change its turn",
    Effect.gen(function*() {
      const trace = new Trace()
      yield* trace.serve(Deploy, () => DurableMailbox.take(Notes))
      yield* Effect.all([start("abc"), transact(Effect.forEach("cb", (id) => send(id, "x"))), go("cba"), untilHeld])
      yield* Effect.andThen(transact(send("a", "x")), trace.expect("begin a, end a, begin b, end b, begin c, end c"))
    })
  )

  test(
    "the end of a waiter lists its values, also one that the same transaction has sent",
    Effect.gen(function*() {
      yield* Effect.andThen(start("a"), transact(send("a", "x")))
      yield* transact(Effect.andThen(send("a", "y"), yield* interruptTx("a")))
      assert.deepStrictEqual([(yield* get("a")).status, yield* readListed], ["interrupted", ["1 to 2"]])
      assert.strictEqual((yield* Effect.flip(transact(send("a", "z")))).reason, "ended")
    })
  )

  test(
    "the end of a waiter without values lists nothing",
    Effect.map(Effect.all([start("a"), interrupt("a"), readListed]), ([, , listed]) => assert.isEmpty(listed))
  )

  for (const order of ["!x!yz", "x!y!z", "xyz!!"]) {
    test(
      `each value that is sent beside two interrupts in one transaction is refused or listed (${order})`,
      Effect.gen(function*() {
        yield* start("a")
        const cancel = Effect.as(yield* interruptTx("a"), false)
        const operations = [...order].map((value) => value === "!" ? cancel : Effect.isSuccess(send("a", value)))
        const stored = (yield* transact(Effect.all(operations, { concurrency: "unbounded" }))).filter(Boolean).length
        assert.deepStrictEqual(yield* readListed, stored === 0 ? [] : [stored === 1 ? "1" : `1 to ${stored}`])
      })
    )
  }
})
