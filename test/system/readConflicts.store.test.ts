/** Tests which public reads cause a conflict, as the guarantee "Serializability" lists them. */
import { assert } from "@effect/vitest"
import { Effect, Schema } from "effect"
import { Admin, DgenQueue, DgenServer, Jobs, Tenant, Transaction } from "effect-dgen"
import { jobsSuite } from "../jobs/suite.ts"
import { overtake } from "../support/commits.ts"

const Work = Jobs.make("work", { data: Schema.Int })

class Box extends DgenServer.Service<Box>()("Box", {
  hosted: true,
  state: Schema.Int,
  events: Schema.Int,
  messages: { Add: DgenServer.call({ transactional: true }), Note: DgenServer.cast() }
}) {}

const box = Box.behaviour({
  init: Effect.succeed(0),
  handlers: { Add: (_, n) => DgenServer.reply(undefined, n + 1), Note: (_, n) => DgenServer.noReply(n) }
})

const address = { tuid: ["ada"] }

/** Changes everything that the reads below return. */
const change = (n: number) =>
  Tenant.transact(Effect.all([
    Work.add(n, n),
    Work.add("same", n, { ifExists: "resubmit" }),
    box.callTx("Add", undefined, { tuid: [n] }),
    box.callTx("Add", undefined, { tuid: ["counter"] }),
    Box.castTx("Note", undefined, address),
    Box.emitTx(n, address),
    Transaction.add(["key"], 1)
  ]))

const READS: Record<string, readonly [Effect.Effect<unknown, unknown, Transaction.Transaction>, conflicts: boolean]> = {
  "a job type's list": [Work.list(), false],
  "a job type's counts": [Work.counts, false],
  "a definition's list": [Box.list(), false],
  "DgenQueue.length": [DgenQueue.length(Box.queue(address)), false],
  "Admin.jobs.list": [Admin.jobs.list("work"), false],
  "Admin.jobs.get": [Admin.jobs.get("work", "same"), false],
  "Admin.jobs.types": [Admin.jobs.types(), false],
  "Admin.servers.list": [Admin.servers.list(), false],
  "a snapshot get": [Transaction.get(["key"], { snapshot: true }), false],
  "a snapshot readEvents": [Box.readEvents({ ...address, snapshot: true }), false],
  "getData": [Work.getData("same"), true],
  "getState": [Work.getState("same"), true],
  "a definition's list with states": [Box.list({ states: true }), true],
  "stateTx": [Box.stateTx(["counter"]), true],
  "get": [Transaction.get(["key"]), true],
  "readEvents": [Box.readEvents(address), true]
}

jobsSuite("reads and conflicts", ({ live }) => {
  live(
    "a transaction runs again after a change of what it has read, unless the read is listed as causing no conflict",
    Effect.gen(function*() {
      let changes = 0
      yield* change(changes)
      for (const [name, [read, conflicts]] of Object.entries(READS)) {
        let attempts = 0
        const write = Effect.suspend(() => (attempts++, Transaction.set(["result"], Uint8Array.of(1))))
        yield* overtake(Tenant.transact(Effect.andThen(read, write)), change(++changes), "result")
        assert.strictEqual(attempts > 1, conflicts, name)
      }
    })
  )
})
