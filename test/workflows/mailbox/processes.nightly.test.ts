/** Kills workers and senders with SIGKILL while values are sent, taken and booked, and while mailboxes close. */
import { assert, it } from "@effect/vitest"
import { Effect } from "effect"
import { Admin, Tenant } from "effect-dgen"
import { spawn } from "node:child_process"
import * as path from "node:path"
import { createInterface } from "node:readline"
import { temporaryFolder } from "../../support/temporary.ts"
import { engine, ENTRIES, Ledger, LEDGERS, readBooked, send } from "./ledgers.ts"

/** A process is killed when it has reported this much progress. Its next start has the next number. */
const KILLED_AFTER = [15, 45]

const store = path.join(temporaryFolder(), "ledgers.db")

it.live(
  "each stored value is booked once and in order, although workers and senders are killed",
  () =>
    Effect.gen(function*() {
      const killed = new Set<string>()
      const runOnce = (role: string, lines: number) =>
        Effect.callback<void>((resume) => {
          const child = spawn(process.execPath, [path.join(import.meta.dirname, "ledgers.ts"), role, store])
          createInterface(child.stdout).on("line", (line) => {
            if (line === "progress" && --lines === 0 && child.kill("SIGKILL")) killed.add(role)
          })
          child.on("close", () => resume(Effect.void))
          return Effect.sync(() => child.kill("SIGKILL"))
        })
      for (const role of ["worker", "worker", "sender", "sender"]) {
        yield* Effect.forkScoped(Effect.forEach([...KILLED_AFTER, Infinity], (lines) => runOnce(role, lines)))
      }
      yield* Effect.forEach(LEDGERS, (n) => Ledger.execute({ n }), { concurrency: "unbounded" })
      for (const n of LEDGERS) {
        const stored = yield* Effect.filter(ENTRIES, (entry) => Effect.map(send(n, entry), (is) => is === "duplicate"))
        assert.deepStrictEqual(yield* Tenant.transact(readBooked(n)), stored)
      }
      assert.isEmpty((yield* Tenant.transact(Admin.workflows.unsettled())).items)
      assert.sameMembers([...killed], ["worker", "sender"])
    }).pipe(Effect.scoped, Effect.provide(engine(store))),
  180_000
)
