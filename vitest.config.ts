/**
 * Two tiers: `npm test` runs the quick one, and `npm run test:all` (`--mode all`) runs everything.
 * `test/README.md` describes the tiers and the projects.
 */
import * as fs from "node:fs"
import * as path from "node:path"
import { pathToFileURL } from "node:url"
import type { ProvidedContext } from "vitest"
import { defineConfig, type TestProjectInlineConfiguration } from "vitest/config"
import { parseCLI, type Reporter, type TestModule } from "vitest/node"
import { whyNoBrowser } from "./scripts/chromium.mjs"
import { whySkipped, withLibrary } from "./scripts/foundationDb.mjs"
import { NOT_INSTALLED, programFolder } from "./test/backend/postgres/programs.ts"
import { whyNoSpin } from "./test/system/models/spin.ts"

const src = path.join(import.meta.dirname, "src")

/** Matches the module ids of the library. */
const IN_SRC = new RegExp(`${src.replaceAll(path.sep, "/").replaceAll(/\W/g, "\\$&")}/`)

/** The path of an optional JSON report, written in addition to the console output. */
const report = process.env.VITEST_JSON

// Workers and the child processes of tests inherit these variables, so they run the sources and never `dist`.
Object.assign(process.env, withLibrary(process.env))
process.env.NODE_OPTIONS = `${process.env.NODE_OPTIONS ?? ""} --conditions=effect-dgen-source`
// Node 22 warns that `node:sqlite` is experimental, and some tests expect a child process to print no warning.
if (process.versions.node.startsWith("22.")) process.env.NODE_OPTIONS += " --disable-warning=ExperimentalWarning"
// The compile cache halves the start-up time of those processes.
process.env.NODE_COMPILE_CACHE ??= path.join(import.meta.dirname, "node_modules", ".cache", "node")
process.env.NODE_OPTIONS += ` --import=${
  pathToFileURL(path.join(import.meta.dirname, "test/support/resolutionCache.ts"))
}`

/** Only the quick tier runs without PostgreSQL. Elsewhere, a test that needs it fails. */
const hasPostgres = programFolder !== undefined

/** Prints at the end of the run which suites were skipped, and why. */
const skipReporter = (isQuickTier: boolean): Reporter => ({
  onTestRunEnd: (modules: ReadonlyArray<TestModule>) => {
    if (isQuickTier) {
      process.stdout.write("This was the quick tier. npm run test:all adds the slow tests and all stores.\n")
      if (!hasPostgres) process.stdout.write(`PostgreSQL tests left out: ${NOT_INSTALLED}\n`)
    }
    const reasons = [["FoundationDB suites", whySkipped()], ["Browser tests", whyNoBrowser()], [
      "Models",
      whyNoSpin()
    ]] as const
    for (const [what, why] of reasons) {
      if (why === undefined) continue
      const tests = modules.flatMap((module) => [...module.children.allTests("skipped")])
      if (tests.some((test) => test.name.endsWith(why))) process.stdout.write(`${what} skipped: ${why}\n`)
    }
  }
})

type Store = ProvidedContext["store"]
type Project = NonNullable<TestProjectInlineConfiguration["test"]>

const suites = (...names: Array<string>) => names.map((name) => `test/suites/${name}.test.ts`)

/** Suites that do not depend on the store, and run on memory only. */
const STORE_INDEPENDENT = suites(
  "server/badArguments",
  "server/excessProperties",
  "server/hostable",
  "server/hostileErrors",
  "server/options",
  "server/purity",
  "server/throwingObservers",
  "server/invalidOutcomes"
)

/**
 * Files that are slow as a whole. Vitest reads `@module-tag` too, but would import such a file, and start its database
 * server or browser, only to skip its tests.
 */
const SLOW_FILES = fs.globSync("test/**/*.test.ts", { cwd: import.meta.dirname })
  .filter((file) => /^\/\/ @module-tag slow$/m.test(fs.readFileSync(path.join(import.meta.dirname, file), "utf8")))
  .map((file) => file.replaceAll(path.sep, "/"))

const GLOBAL_SETUP: Partial<Record<Store, string>> = {
  postgres: "test/backend/postgres/globalSetup.ts",
  foundationdb: "test/backend/foundationdb/globalSetup.ts"
}

/** A project that runs the suites in `include` on one store. Files share a worker, so the library loads once. */
const onStore = (store: Store, include: Array<string>, hosted = false): Project => ({
  name: hosted ? `${store}-hosted` : store,
  provide: { store, hosted },
  include,
  exclude: [
    ...store === "memory" ? [] : STORE_INDEPENDENT,
    // These suites need a store that their child processes can open.
    ...store === "sqlite" || store === "foundationdb" ? [] : suites("host/processes"),
    ...["sqlite", "postgres", "foundationdb"].includes(store) ? [] : suites("host/oneShot"),
    // These suites declare their own hosted definitions.
    ...hosted ? suites("server/roundTrips", "server/stateVersions") : []
  ],
  isolate: false,
  // A real cluster needs the live clock, on which some tests sleep for two minutes.
  ...store === "foundationdb" ? { testTimeout: 300_000 } : {},
  globalSetup: GLOBAL_SETUP[store] ?? []
})

const startedAndHosted = (store: Store) => [onStore(store, suites("**/*")), onStore(store, suites("server/*"), true)]

const unit: Project = {
  name: "unit",
  include: ["test/**/*.test.ts"],
  exclude: ["test/suites/**", ...SLOW_FILES],
  isolate: false,
  setupFiles: "test/support/resetModules.ts"
}

/** Chaos, soak, leak and browser tests, and backend tests against a real database. Each file runs in its own process. */
const system: Project = {
  name: "system",
  include: SLOW_FILES,
  exclude: ["test/suites/**"]
}

/** Files that the quick tier leaves out. Cheaper tests cover the same features. */
const FULL_TIER_ONLY = [
  // Each of these starts its own PostgreSQL server.
  "postgres/{adapters,callTx,events,tenants,transactWithIsolation,transactWithSessions,workflowRoundTrips,workflows}",
  // These start processes.
  "cli/dashboard",
  "docs/examples",
  // These need many servers, rows or simulated steps.
  "server/{crashingServers,highConcurrency,terminated}",
  "simulation/{clocks,coverage,delegation,failover,guests,jobContention,refusals,replicas,timerBacklog,transfers}",
  "dashboard/{deniedRows,overview}",
  "sqlite/{checkpointPolicy,clearing,disk}",
  "state/packs",
  // These repeat a workflow for many crashes, deploys or combinations.
  "suites/workflows/{divergence,patches,retryCombinations}",
  "workflows/generated/generated"
].map((name) => `test/${name}.test.ts`)

/** Memory runs nearly every suite. The other projects repeat the suites in which they differ most from memory. */
const QUICK_TIER = [
  unit,
  onStore("memory", suites("**/*")),
  onStore("memory", suites("server/{actions,basics,calls,deadLetters,lifecycle,locks}"), true),
  onStore(
    "sqlite",
    suites(
      "backend/{backend,clearing,removal,validation}",
      "events/log",
      "host/placement",
      "jobs/lifecycle",
      "server/{basics,state}",
      "workflows/transactions"
    )
  ),
  ...hasPostgres ? [onStore("postgres", suites("backend/backend"))] : [],
  onStore("foundationdb-fake", suites("backend/backend"))
].map((project) => ({
  ...project,
  exclude: [
    ...project.exclude ?? [],
    ...SLOW_FILES,
    ...FULL_TIER_ONLY,
    ...hasPostgres ? [] : ["test/backend/postgres/**"]
  ]
}))

/** The projects for `npm test -- <path>`: every test, on the stores that need no database server. */
const BY_PATH = [unit, system, ...startedAndHosted("memory"), onStore("sqlite", suites("**/*"))]

const FULL_TIER = [
  unit,
  system,
  ...startedAndHosted("memory"),
  ...startedAndHosted("sqlite"),
  onStore("sqlite-darwin", suites("backend/*")),
  ...startedAndHosted("postgres"),
  onStore("foundationdb-fake", suites("**/*")),
  ...whySkipped() === undefined ? startedAndHosted("foundationdb") : []
]

export default defineConfig(({ mode }) => {
  const fullTier = mode === "all"
  const hasPath = parseCLI(["vitest", ...process.argv.slice(2)], { allowUnknownOptions: true }).filter.length > 0
  const projects = fullTier ? FULL_TIER : hasPath ? BY_PATH : QUICK_TIER
  return {
    resolve: {
      alias: [
        { find: /^effect-dgen$/, replacement: path.join(src, "index.ts") },
        { find: /^effect-dgen\/(testing|promise|driver)$/, replacement: path.join(src, "$1", "index.ts") },
        { find: /^effect-dgen\/(.*)$/, replacement: path.join(src, "$1.ts") }
      ]
    },
    test: {
      projects: projects.map((test) => ({ extends: true, test })),
      provide: { fullTier },
      globalSetup: "test/support/page.ts",
      tags: [{ name: "slow", description: "Runs in the full tier, or when its file is named.", timeout: 300_000 }],
      ...projects === QUICK_TIER ? { tagsFilter: ["!slow"] } : {},
      fsModuleCache: true,
      // Node.js loads the library itself, so a worker evaluates and optimizes it once, and not once per file.
      server: { deps: { external: [IN_SRC] } },
      // On two cores, a third worker uses the CPU while another waits for the disk or a child process. The full tier
      // has tests that must stay within the time limit of a real transaction, so each of its workers gets a core.
      maxWorkers: fullTier ? 2 : 3,
      testTimeout: 120_000,
      hookTimeout: 120_000,
      retry: 0,
      reporters: ["default", ...report === undefined ? [] : ["json"], skipReporter(projects === QUICK_TIER)],
      outputFile: report === undefined ? {} : { json: report }
    }
  }
})
