/** Finds the one-line faults that can be planted in a source file, and rewrites the file. */
import { hash } from "node:crypto"
import ts from "typescript-6"

interface Change {
  readonly kind: "guard" | "operand" | "statement" | "snapshot"
  readonly node: ts.Node
  readonly replacement: string
}

export interface Mutant extends Change {
  /** It stays the same when lines move, so that recorded coverage outlasts an edit. */
  readonly id: string
  readonly file: string
  readonly line: number
}

const TELEMETRY = /^(yield\* )?[\w.#?]*([mM]etric|[sS]pan|\blog[A-Z]|\bwarn|annotate)/
const REFUSAL = /^(undefined$|Effect\.(void|fail|die)\b)/

/**
 * The position of the `ReadMode` among the arguments of the functions that have one. Names are matched without their
 * types, so a few mutants pass an argument that changes nothing.
 */
const MODE_POSITIONS: ReadonlyArray<readonly [call: RegExp, position: number]> = [
  [/^(\w+\.#?)?tx\.get\(|\.(read|readOwnRow)\(tx\)$/, 1],
  [/\.(get|has|read)\(\s*(\w+\.#?)?tx,|^(\w+\.)?(readCatalog|readBackfill)\(/, 2]
]

const leaves = (node: ts.Statement | undefined): boolean =>
  node !== undefined && (ts.isBlock(node)
    ? leaves(node.statements.at(-1))
    : ts.isReturnStatement(node) || ts.isThrowStatement(node) || ts.isBreakOrContinueStatement(node))

const isLogical = (node: ts.Node): node is ts.BinaryExpression =>
  ts.isBinaryExpression(node) && ["&&", "||"].includes(node.operatorToken.getText())

const dropGuard = (node: ts.Node): Array<Change> => {
  if (ts.isIfStatement(node) && node.elseStatement === undefined) {
    return [{ kind: "guard", node: node.expression, replacement: String(!leaves(node.thenStatement)) }]
  }
  if (ts.isConditionalExpression(node)) {
    const refusing = [node.whenTrue, node.whenFalse].findIndex((branch) => REFUSAL.test(branch.getText()))
    return refusing < 0 ? [] : [{ kind: "guard", node: node.condition, replacement: String(refusing === 1) }]
  }
  if (!isLogical(node)) return []
  const replacement = String(node.operatorToken.getText() === "&&")
  return [node.left, node.right].filter((side) => !isLogical(side))
    .map((side) => ({ kind: "operand", node: side, replacement }))
}

const dropStatement = (node: ts.Node): Array<Change> => {
  // Any test notices an object that was not initialized.
  if (!ts.isExpressionStatement(node) || ts.isSourceFile(node.parent)) return []
  if (ts.isConstructorDeclaration(node.parent.parent) || TELEMETRY.test(node.getText())) return []
  const kind = /^[\w.#]*addReadConflict/.test(node.getText()) ? "snapshot" : "statement"
  return [{ kind, node: node.expression, replacement: "void 0" }]
}

const dropConflict = (node: ts.Node): Array<Change> => {
  if (!ts.isCallExpression(node)) return []
  const callee = node.expression.getText()
  const args = node.arguments.map((argument) => argument.getText())
  const call = `${callee}(${args.join(", ")})`
  const passing = (position: number, argument: string): Array<Change> => [
    { kind: "snapshot", node, replacement: `${callee}(${args.toSpliced(position, 1, argument).join(", ")})` }
  ]
  if (args.includes(`"conflict"`)) return passing(args.indexOf(`"conflict"`), `"snapshot"`)
  if (/"snapshot"|snapshot: true/.test(call) || !/tx\.\w+$/.test(callee) && !/\btx$/.test(args[0] ?? "")) return []
  if (/\.(getRange|range)$/.test(callee) || callee.endsWith(".page") && call.includes("snapshot")) {
    const position = callee.endsWith("getRange") ? 2 : 1
    return passing(position, `{ ...(${args[position]}), snapshot: true }`)
  }
  const hasMode = MODE_POSITIONS.some(([pattern, position]) => position === args.length && pattern.test(call))
  return hasMode ? passing(args.length, `"snapshot"`) : []
}

export const findMutants = (file: string, source: string): Array<Mutant> => {
  const root = ts.createSourceFile(file, source, ts.ScriptTarget.Latest, true)
  const mutants: Array<Mutant> = []
  const occurrences = new Map<string, number>()
  const visit = (node: ts.Node): void => {
    for (const change of [...dropGuard(node), ...dropStatement(node), ...dropConflict(node)]) {
      const name = `${file} ${change.kind} ${change.node.getText()}`
      occurrences.set(name, (occurrences.get(name) ?? 0) + 1)
      const id = hash("sha1", `${name} ${occurrences.get(name)}`).slice(0, 9)
      mutants.push({ ...change, id, file, line: root.getLineAndCharacterOfPosition(change.node.getStart()).line + 1 })
    }
    node.forEachChild(visit)
  }
  visit(root)
  return mutants
}

/** Returns the source of the mutants' file, in which `rewrite` has replaced the text of each mutant, from the inside out. */
const rewriteWith = (rewrite: (text: string, mutant: Mutant) => string) => (mutants: ReadonlyArray<Mutant>): string => {
  const root = mutants[0]!.node.getSourceFile()
  const byNode = Map.groupBy(mutants, ({ node }) => node)
  const print = (node: ts.Node, start: number): string => {
    let text = ""
    let position = start
    node.forEachChild((child) => {
      text += root.text.slice(position, child.getStart()) + print(child, child.getStart())
      position = child.end
    })
    return (byNode.get(node) ?? []).reduce(rewrite, text + root.text.slice(position, node.end))
  }
  return print(root, 0)
}

export const withFaults = rewriteWith((_, { replacement }) => replacement)

/** A probe reports its mutant when it runs. A condition's probe does so only if the fault would change its value. */
export const withProbes = rewriteWith((text, { id, kind, replacement }) =>
  kind === "guard" || kind === "operand"
    ? `mutationProbe("${id}", ${replacement}, ${text})`
    : `mutationProbe("${id}", mutationProbe("${id}", true), ${text})`
)
