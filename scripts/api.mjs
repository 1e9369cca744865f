// Writes the API report from the declaration files in dist. With --check, it fails if the report is out of date.
// The report lists every export and every type that is reachable from one, without comments or file names, so it changes
// only when a public type does. docs/decisions/0004-dependencies.md explains why this is not API Extractor.
import { spawnSync } from "node:child_process"
import { existsSync, writeFileSync } from "node:fs"
import { resolve, sep } from "node:path"
import ts from "typescript-6"
import { readText } from "./portable.mjs"

const REPORT = "docs/api-report.md"
const ENTRY_POINTS = {
  "effect-dgen": "dist/index.d.ts",
  "effect-dgen/testing": "dist/testing/index.d.ts",
  "effect-dgen/promise": "dist/promise/index.d.ts",
  "effect-dgen/driver": "dist/driver/index.d.ts"
}

const program = ts.createProgram(Object.values(ENTRY_POINTS), { module: ts.ModuleKind.NodeNext, types: ["node"] })
const checker = program.getTypeChecker()
const printer = ts.createPrinter({ removeComments: true, newLine: ts.NewLineKind.LineFeed })

const compare = (a, b) => a < b ? -1 : a > b ? 1 : 0
const resolveAlias = (symbol) => symbol.flags & ts.SymbolFlags.Alias ? checker.getAliasedSymbol(symbol) : symbol
const listExports = (module) =>
  checker.getExportsOfModule(module)
    .map((symbol) => ({ name: symbol.name, symbol: resolveAlias(symbol) }))
    .sort((a, b) => compare(a.name, b.name))

/**
 * Returns the top-level statements in dist that declare a symbol. The result is empty for a member, a type parameter or
 * a symbol of another package.
 */
const findStatements = (symbol) =>
  (symbol.declarations ?? [])
    .map((node) => ts.isVariableDeclaration(node) ? node.parent.parent : node)
    .filter(({ parent }) =>
      parent !== undefined && ts.isSourceFile(parent) && resolve(parent.fileName).startsWith(resolve("dist") + sep)
    )

const modules = Object.entries(ENTRY_POINTS).flatMap(([entryPoint, file]) =>
  listExports(checker.getSymbolAtLocation(program.getSourceFile(file)))
    .map(({ name, symbol }) => ({ entryPoint, name, exports: listExports(symbol) }))
)

/** The qualified name of each exported symbol. A symbol that several modules export is listed under the first. */
const publicNames = new Map()
for (const module of modules) {
  for (const { name, symbol } of module.exports) {
    if (!publicNames.has(symbol)) publicNames.set(symbol, `${module.name}.${name}`)
  }
}

/** The symbols that are reachable from an export but not exported. `printSymbol` adds to this set. */
const unexported = new Set()

/** Returns the report's name for the library symbol that `node` refers to, or undefined for any other node. */
const resolveReference = (node) => {
  const isName = ts.isEntityName(node) || ts.isPropertyAccessExpression(node)
  const found = isName && node.parent.name !== node ? checker.getSymbolAtLocation(node) : undefined
  const symbol = found && resolveAlias(found)
  if (symbol === undefined || findStatements(symbol).length === 0) return undefined
  if (!publicNames.has(symbol)) unexported.add(symbol)
  return publicNames.get(symbol) ?? symbol.name
}

/** Returns the type of the constant that the compiler declares for a class that extends a call, such as an error. */
const findBaseType = (node) => {
  if (!ts.isExpressionWithTypeArguments(node) || !ts.isClassDeclaration(node.parent.parent)) return undefined
  const declaration = checker.getSymbolAtLocation(node.expression)?.valueDeclaration
  return declaration?.name.text === `${node.parent.parent.name.text}_base` ? declaration.type : undefined
}

/** Replaces references to library symbols, so that the report does not depend on import aliases or paths. */
const rewriteReferences = (context) => {
  const visit = (node) => {
    // The base type has the fields of the class, so the report shows it there.
    const base = findBaseType(node)
    if (base !== undefined) {
      return ts.factory.createExpressionWithTypeArguments(ts.factory.createIdentifier("Base"), [visit(base)])
    }
    if (ts.isImportTypeNode(node) && node.qualifier !== undefined) {
      const name = resolveReference(node.qualifier)
      if (name !== undefined) {
        const create = node.isTypeOf ? ts.factory.createTypeQueryNode : ts.factory.createTypeReferenceNode
        return create(ts.factory.createIdentifier(name), ts.visitNodes(node.typeArguments, visit))
      }
    }
    const name = resolveReference(node)
    return name === undefined ? ts.visitEachChild(node, visit, context) : ts.factory.createIdentifier(name)
  }
  return visit
}

const printSymbol = (symbol, name) =>
  findStatements(symbol).map((statement) => {
    const [rewritten] = ts.transform(statement, [rewriteReferences]).transformed
    return printer.printNode(ts.EmitHint.Unspecified, rewritten, statement.getSourceFile())
      .replace(/^(?:export )?(?:declare )?((?:abstract )?\w+) \w+/, `$1 ${name}`)
  }).join("\n")

const formatSection = (title, declarations) => `## ${title}\n\n\`\`\`ts\n${declarations.join("\n\n")}\n\`\`\`\n`

const sections = modules.map((module) =>
  formatSection(
    `${module.name} (${module.entryPoint})`,
    module.exports.map(({ name, symbol }) =>
      publicNames.get(symbol) === `${module.name}.${name}`
        ? printSymbol(symbol, name)
        : `export import ${name} = ${publicNames.get(symbol)};`
    )
  )
)

// Iterating over a Set also visits the entries that are added during the iteration.
const reachable = Array.from(unexported, (symbol) => [symbol.name, printSymbol(symbol, symbol.name)])
  .sort((a, b) => compare(a[0], b[0]) || compare(a[1], b[1]))
  .map(([, text]) => text)

const exportCount = modules.reduce((count, module) => count + module.exports.length, 0)
const report = [
  `# API report\n\nGenerated by \`npm run api\`. Do not edit. Number of exports: ${exportCount}.\n`,
  ...sections,
  formatSection("Reachable but not exported", reachable)
].join("\n")

if (!process.argv.includes("--check")) {
  writeFileSync(REPORT, report)
} else if (!existsSync(REPORT) || readText(REPORT) !== report) {
  spawnSync("git", ["--no-pager", "diff", "--no-index", "--", REPORT, "-"], {
    input: report,
    stdio: ["pipe", "inherit", "inherit"]
  })
  console.error(`The public API differs from ${REPORT}. If the change is intended, run npm run api.`)
  process.exit(1)
}
