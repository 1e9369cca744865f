/** Readers copy our handlers, and then add optional fields. Code that builds a state or a job's data anew would erase those. */
import * as fs from "node:fs"
import ts from "typescript-6"
import { assert, it } from "vitest"
import { read, root } from "./documents.ts"
import { documents, examples } from "./programs.ts"

/** The position of the new state among the arguments of each function. */
const STATE_ARGUMENT = new Map([["DgenServer.reply", 1], ["DgenServer.noReply", 0], ["DgenServer.lock", 0]])

/** The last argument of these functions replaces the data of a job. `cipher.update` and the like get no object literal. */
const REPLACES_DATA = /(?:^|\.)(?:update|finish)$/

/** A handler that returns early unless its state is `null` has no field to keep. */
const CREATES_STATE = /if \(state !== null\) return/

/** Returns the expression with which a call replaces a state or a job's data. */
const findReplacement = ({ arguments: args, expression }: ts.CallExpression): ts.Node | undefined => {
  const name = expression.getText()
  if (REPLACES_DATA.test(name)) return args.at(-1)
  return args[STATE_ARGUMENT.get(name) ?? -1]
}

/** Returns whether a call declares a migration that builds an object, and copies no other object. */
const isRebuildingMigration = ({ arguments: [, migration], expression }: ts.CallExpression): boolean =>
  /^DgenServer\.versions\(.*\.to$/s.test(expression.getText()) && /=>(?!.*\.\.\.).*\{/s.test(migration!.getText())

/** Returns each object literal or migration that replaces a state or a job's data, and that copies no other object. */
const findRebuiltStates = (code: string): ReadonlyArray<string> => {
  const found: Array<string> = []
  const visit = (node: ts.Node): void => {
    ts.forEachChild(node, visit)
    if (!ts.isCallExpression(node)) return
    if (isRebuildingMigration(node)) found.push(node.arguments[1]!.getText())
    const state = findReplacement(node)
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
    Keep: ({ a }, state) => DgenServer.noReply({ ...state, a }),
    save: (job, context) => [context.update({ b }), Mails.finish(job, { ...job.data, b })],
    state: DgenServer.versions(V1).to(V2, (old) => ({ ...old, c: 1 })).to(V3, ({ c }) => ({ c }))
  }`
  assert.deepStrictEqual(findRebuiltStates(code), ["{ a }", "{ b }", "({ c }) => ({ c })"])
})

it("every handler and migration in the pages, docstrings and examples keeps the fields that it does not change", () => {
  const files = fs.globSync("examples/**/*.ts", { cwd: root, exclude: ["**/node_modules"] })
  const listings = [
    ...[...documents, ...examples].filter(({ language }) => language === "ts"),
    ...files.map((location) => ({ location, code: read(location) }))
  ]
  const found = listings.flatMap(({ code, location }) =>
    findRebuiltStates(code).map((state) => `${location}: copy the other fields in ${state}`)
  )
  assert.deepStrictEqual(found, [])
})
