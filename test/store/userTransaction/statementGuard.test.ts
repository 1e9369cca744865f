/** Which statements of the application reach the connection inside a SQL transaction of the library. */
import { assert, it } from "@effect/vitest"
import { Context, Effect, Exit } from "effect"
import { guardStatements } from "../../../src/internal/store/userTransaction/statementGuard.ts"

const transactionService = Context.Service<unknown>("test/SqlTransaction")

/** Runs code that ignores the errors of its statement. Returns what was sent, and whether the transaction may go on. */
const run = (statement: string, options: { readonly failsWith?: string; readonly hasSavepoints?: true } = {}) => {
  const sent: Array<string> = []
  const executeUnprepared = (text: string) =>
    Effect.suspend(() => {
      sent.push(text.replace(" effect_dgen_statement", ""))
      return text === statement && options.failsWith
        ? Effect.fail({ code: options.failsWith, severity: "ERROR" })
        : Effect.void
    })
  const transaction = [{ executeUnprepared }, 0] as const
  const code = Effect.exit(Effect.suspend(() => transaction[0].executeUnprepared(statement)))
  const guarded = guardStatements({ transactionService } as never, options.hasSavepoints ?? false, code)
  return {
    sent,
    goesOn: Exit.isSuccess(Effect.runSyncExit(Effect.provideService(guarded, transactionService, transaction)))
  }
}

it("a statement that would end the transaction is not sent, whatever precedes it", () => {
  for (const start of ["", " ; ", "-- note\n", "-- note\r", "/* a /* nested */ note */"]) {
    for (const end of ["commit", "END", "ABORT", "ROLLBACK AND CHAIN", "PREPARE TRANSACTION 'x'"]) {
      assert.isEmpty(run(start + end).sent, start + end)
    }
    for (const other of ["SELECT 'COMMIT'", "ROLLBACK WORK TO mine"]) assert.lengthOf(run(start + other).sent, 1)
  }
})

it("the code cannot hide an error that calls for a new transaction", () => {
  for (const failsWith of ["40001", "40P01", "25P02", "53100"]) assert.isFalse(run("INSERT", { failsWith }).goesOn)
})

it("with savepoints, only a statement that fails is undone", () => {
  assert.deepStrictEqual(run("INSERT", { hasSavepoints: true }).sent, ["SAVEPOINT", "INSERT", "RELEASE"])
  assert.deepStrictEqual(run("INSERT", { hasSavepoints: true, failsWith: "23505" }), {
    sent: ["SAVEPOINT", "INSERT", "ROLLBACK TO", "RELEASE"],
    goesOn: true
  })
})
