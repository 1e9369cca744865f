/** Checks what the package promises about Effect: its version range, and the marks on what builds on its unstable parts. */
import { posix } from "node:path"
import { assert, describe, it } from "vitest"
import { markdown, read, sources } from "./documents.ts"
import { exportsOf } from "./exports.ts"

/** The files through which a stable module may use unstable APIs, and the marked member that alone needs them. */
const UNSTABLE_MEMBERS = [
  {
    name: "layerProjectionSql",
    files: /\/(?:types\/projections|projections\/(?:layer|sqlDelivery)|sqlTransaction|statementGuard)\.ts$/,
    uses: "effect/sql/"
  },
  {
    name: "workflow",
    files: /\/(?:promise\/(?:DgenPromise|clients|types)|client\/deferredTokens)\.ts$/,
    uses: "effect/workflow/"
  }
]

/** The members and types of stable modules that are unstable because their own design may still change. */
const UNSETTLED = {
  "src/internal/server/definition/types/serviceClass.ts": ["layerInline"],
  "src/internal/server/definition/types/projections.ts": [
    "ProjectedEvent",
    "ProjectedDeletion",
    "ProjectionOptions",
    "SqlProjectionOptions",
    "layerProjection",
    "layerProjectionTx",
    "layerProjectionSql"
  ]
}

/** Uses of unstable APIs on which no public type depends. */
const IMPLEMENTATION_DETAILS = [
  { files: /\/(?:gauges|combinedGauge)\.ts$/, uses: "effect/Metric.registerUnsafe" },
  // These files only control whether a handler sees the reporters that an application has installed.
  { files: /\/(?:telemetry\/settings|lookAhead)\.ts$/, uses: "effect/ErrorReporter" },
  // These files only pass failures to those reporters, once.
  { files: /\/(?:telemetry\/defects|formatError)\.ts$/, uses: "effect/ErrorReporter" },
  // These files only count fibers, and name the installed version in an error.
  { files: /\/(?:handlers\/purity|effectCheck)\.ts$/, uses: "effect/Supervisor" },
  { files: /\/effectCheck\.ts$/, uses: "effect/Version" },
  // This file only notices that a workflow's function draws an id.
  { files: /\/randomDraws\.ts$/, uses: "effect/crypto/SecureRandom" },
  // This file only lists schemas, so that the library recognizes those that an application uses.
  { files: /\/transformingSchemas\.ts$/, uses: "effect/Schema." }
]

const isMarked = (docstring: string): boolean => /@stability (?:unstable|experimental)/.test(docstring)

const byFile = <A>(compute: (file: string) => A) => {
  const results = new Map<string, A>()
  return (file: string): A => {
    if (!results.has(file)) results.set(file, compute(file))
    return results.get(file)!
  }
}

const isUnstableModule = byFile((file) => isMarked(read(file).split("*/", 1)[0]!))

/** Returns the names of the declarations and members of a file that are marked. */
const markedNames = byFile((file) =>
  Array.from(
    read(file).matchAll(
      /@stability (?:unstable|experimental)[\s\S]*?\*\/(?:\r?\nexport (?:declare )?\w+ |\s*readonly )?(\w*)/g
    ),
    ([, name]) => name!
  )
)

const importsOf = byFile((file) =>
  Array.from(
    read(file).matchAll(/^(?:import|export) (?:type )?(?:\* as (\w+)|\{([^}]*)\}) from "(.+)"/gm),
    ([, namespace, names, from]) => ({ namespace, names, from: from! })
  )
)

/** Returns the unstable modules of Effect that a file imports, and the unstable exports that it uses from other modules. */
const unstableUses = byFile((file) =>
  importsOf(file).filter(({ from }) => from.startsWith("effect/")).flatMap(({ from, names, namespace }) => {
    const source = `${from.replace("effect/", "node_modules/effect/src/")}.ts`
    if (isUnstableModule(source)) return [from]
    const used = names?.match(/\w+/g) ?? read(file).match(new RegExp(`(?<=\\b${namespace}\\.)\\w+`, "g")) ?? []
    return used.filter((name) => markedNames(source).includes(name)).map((name) => `${from}.${name}`)
  })
)

/** Returns a module and every file that it imports, directly or not. */
const filesOf = (module: string): ReadonlyArray<string> => {
  const files = new Set([module])
  for (const file of files) {
    for (const { from } of importsOf(file)) if (from.startsWith(".")) files.add(posix.join(posix.dirname(file), from))
  }
  return [...files]
}

const modules = sources.filter((file) => /^src\/(?:\w+\/)?[A-Z]\w*\.ts$/.test(file))
const unstableModules = modules.filter(isUnstableModule)
const stableModules = modules.filter((module) => !isUnstableModule(module))

describe("stability", () => {
  it("Effect's marks are found on its unstable modules, experimental modules and single exports", () => {
    const expected = ["effect/workflow/Workflow", "effect/Supervisor", "effect/Metric.registerUnsafe"]
    assert.includeMembers(sources.flatMap(unstableUses), expected)
  })

  it("a stable module uses unstable parts of Effect only for a member that is marked", () => {
    const marked = UNSTABLE_MEMBERS.filter(({ files, name }) =>
      sources.some((file) => files.test(file) && markedNames(file).includes(name))
    )
    const isAllowed = (file: string, use: string) =>
      [...marked, ...IMPLEMENTATION_DETAILS].some(({ files, uses }) => files.test(file) && use.startsWith(uses))
    const problems = stableModules.flatMap((module) =>
      filesOf(module).flatMap((file) =>
        unstableUses(file).filter((use) => !isAllowed(file, use)).map((use) => `${module} uses ${use} in ${file}`)
      )
    )
    assert.deepStrictEqual(problems, [])
  })

  it("every export of an unstable module is marked, unless a stable module exports it too", () => {
    const stable = new Set(stableModules.flatMap(exportsOf).map(({ docstring }) => docstring))
    const unmarked = unstableModules.flatMap((module) =>
      exportsOf(module)
        .filter(({ docstring }) => docstring.includes("@since") && !isMarked(docstring) && !stable.has(docstring))
        .map(({ name }) => `${module}: ${name}`)
    )
    assert.deepStrictEqual(unmarked, [])
  })

  it("projections and layerInline are marked as unstable", () => {
    for (const [file, names] of Object.entries(UNSETTLED)) assert.includeMembers(markedNames(file), names)
  })

  it("the page on supported versions names every unstable module and member", () => {
    const section = read("docs/reference/supported-versions.md").split("**Unstable parts.**")[1]!
    for (const module of unstableModules) assert.include(section, `\`${posix.basename(module, ".ts")}\``)
    const layers = Object.values(UNSETTLED).flat().filter((name) => name.startsWith("layer"))
    for (const name of [...UNSTABLE_MEMBERS.map(({ name }) => name), ...layers]) assert.include(section, `\`${name}\``)
  })
})

describe("the version of Effect", () => {
  const { devDependencies, peerDependencies } = JSON.parse(read("package.json"))
  const range: string = peerDependencies.effect

  it("the peer range includes only patches, and the tests and the starter use the same range", () => {
    assert.match(range, /^~\d+\.\d+\.\d+$/)
    for (const name of ["effect", "@effect/platform-node", "@effect/sql-pg", "@effect/vitest"]) {
      assert.strictEqual(devDependencies[name], range, name)
    }
  })

  it("the documents state and install that range", () => {
    for (const file of ["README.md", "docs/reference/supported-versions.md"]) assert.include(read(file), range, file)
    const installed = markdown.flatMap((file) => read(file).match(/npm install [^`\n]+/g) ?? [])
      .flatMap((command) => command.split(/\s/))
      .filter((word) => /^effect(?:@|$)|^@effect\//.test(word))
    assert.isNotEmpty(installed)
    assert.deepStrictEqual(installed.filter((word) => !word.endsWith(`@${range}`)), [])
  })
})
