/** Readers copy our handlers, and then add optional fields. A handler that builds its state anew would erase those. */
import * as fs from "node:fs"
import ts from "typescript-6"
import { assert, it } from "vitest"
import { read, root } from "./documents.ts"
import { documents, examples } from "./programs.ts"

/** The position of the new state among the arguments of each function. */
const STATE_ARGUMENT = new Map([["DgenServer.reply", 1], ["DgenServer.noReply", 0], ["DgenServer.lock", 0]])

/** A handler that returns early unless its state is `null` has no field to keep. */
const CREATES_STATE = /if \(state !== null\) return/

/** Returns each object literal that a handler returns as its state, and that copies no other object. */
const findRebuiltStates = (code: string): ReadonlyArray<string> => {
  const found: Array<string> = []
  const visit = (node: ts.Node): void => {
    ts.forEachChild(node, visit)
    if (!ts.isCallExpression(node)) return
    const state = node.arguments[STATE_ARGUMENT.get(node.expression.getText()) ?? -1]
    if (state === undefined || !ts.isObjectLiteralExpression(state)) return
    if (state.properties.some(ts.isSpreadAssignment)) return
    const handler = ts.findAncestor(node, ts.isFunctionLike)
    if (handler !== undefined && !CREATES_STATE.test(handler.getText())) found.push(state.getText())
  }
  visit(ts.createSourceFile("listing.ts", code, ts.ScriptTarget.Latest, true))
  return found
}

it("the search for handlers that erase fields finds a state without a spread, and no other", () => {
  const code = `const handlers = {
    Set: ({ a }) => DgenServer.reply({ reply: a }, { a }),
    Keep: ({ a }, state) => DgenServer.noReply({ ...state, a })
  }`
  assert.deepStrictEqual(findRebuiltStates(code), ["{ a }"])
})

it("every handler in the pages, docstrings and examples keeps the fields that it does not change", () => {
  const files = fs.globSync("examples/**/*.ts", { cwd: root, exclude: ["**/node_modules"] })
  const listings = [
    ...[...documents, ...examples].filter(({ language }) => language === "ts"),
    ...files.map((location) => ({ location, code: read(location) }))
  ]
  const found = listings.flatMap(({ code, location }) =>
    findRebuiltStates(code).map((state) => `${location}: add ...state to ${state}`)
  )
  assert.deepStrictEqual(found, [])
})
