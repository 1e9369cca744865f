/** Stored errors are plain text, so a message that names a server in another way would escape the dashboard's redaction. */
import { assert, it } from "@effect/vitest"
import { Effect } from "effect"
import { DgenServer, StateCodec } from "effect-dgen"
import { DENIED_ERROR } from "../../../src/internal/tools/admin/problems/problem.ts"
import { redactErrors } from "../../../src/internal/tools/dashboard/api/errorTexts.ts"

/** Returns the messages of an error class about one server, for each value of its `reason` if it has one. */
const messagesOf = ({ fields, prototype }: any): Array<string> => {
  const placeholders = Object.fromEntries(Object.keys(fields).map((name) => [name, "x"]))
  return (fields.reason?.ast.types ?? [{ literal: "x" }]).map(({ literal: reason }: any) =>
    Reflect.get(prototype, "message", { ...placeholders, reason, server: "Shopping cart", tuid: `["bob"]` })
  )
}

it.effect("every error of the library that is about a server is hidden from a viewer who may not read that server", () =>
  Effect.gen(function*() {
    const classes = Object.values<unknown>({ ...DgenServer, ...StateCodec })
      .filter((value: any) => value.prototype instanceof Error && value.fields?.tuid !== undefined)
    assert.isAbove(classes.length, 10)
    const texts = classes.flatMap(messagesOf).map((message) => `Error: ${message}`)
    const redacted = yield* redactErrors(
      texts.map((error) => ({ error })),
      (subject) => Effect.succeed(subject._tag !== "Server" || subject.definition !== "Shopping cart")
    )
    assert.deepStrictEqual(redacted.filter(({ error }) => error !== `Error: ${DENIED_ERROR}`), [])
  }))
