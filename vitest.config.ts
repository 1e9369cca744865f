/**
 * A file's suffix selects its projects, and the mode selects the tier: `npm test`, `npm run test:gate` or
 * `npm run test:all`. `test/README.md` describes both.
 */
import * as path from "node:path"
import { pathToFileURL } from "node:url"
import type { ProvidedContext } from "vitest"
import { defineConfig, type TestProjectInlineConfiguration } from "vitest/config"
import { parseCLI } from "vitest/node"
import { whySkipped, withLibrary } from "./scripts/foundationDb.mjs"
import { seed } from "./test/support/seed.ts"
import { skipReporter } from "./test/support/skipReporter.ts"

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
for (const name of ["resolutionCache.ts", "seedProcess.ts"]) {
  process.env.NODE_OPTIONS += ` --import=${pathToFileURL(path.join(import.meta.dirname, "test/support", name))}`
}
process.env.SEED = String(seed)

type Store = ProvidedContext["store"]
type Project = NonNullable<TestProjectInlineConfiguration["test"]>

const withSuffix = (...suffixes: Array<string>) => suffixes.map((suffix) => `test/**/*.${suffix}.test.ts`)

/** Runs the store suites on one store. Files share a worker, so the library loads once. */
const onStore = (store: Store): Project => ({
  name: store,
  provide: { store, hosted: false },
  include: store === "memory" ? withSuffix("store", "server", "memory") : withSuffix("store", "server"),
  isolate: false,
  ...store === "postgres" ? { globalSetup: "test/backend/postgres/globalSetup.ts" } : {},
  // A real cluster needs the live clock, on which some tests sleep for two minutes.
  ...store === "foundationdb" ? { globalSetup: "test/backend/foundationdb/globalSetup.ts", testTimeout: 300_000 } : {}
})

/** Runs the server suites again, with hosted servers in place of started ones. */
const hostedOnStore = (store: Store): Project => ({
  ...onStore(store),
  name: `${store}-hosted`,
  provide: { store, hosted: true },
  include: store === "memory" ? withSuffix("server", "memory") : withSuffix("server")
})

/** Runs each file in a process of its own. */
const isolated = (suffix: string): Project => ({
  name: suffix,
  include: withSuffix(suffix),
  globalSetup: "test/backend/postgres/globalSetup.ts",
  testTimeout: 300_000
})

const unit: Project = {
  name: "unit",
  include: ["test/**/*.test.ts"],
  exclude: withSuffix("*"),
  isolate: false,
  setupFiles: "test/support/resetModules.ts"
}

const slow: Project = { ...unit, name: "slow", include: withSuffix("slow"), exclude: [] }

const without = (...tags: Array<string>) => (project: Project) => ({
  ...project,
  tagsFilter: [tags.map((tag) => `!${tag}`).join(" && ")]
})

const QUICK_TIER = [unit, onStore("memory")].map(without("slow", "nightly"))

/** The store suites that depend most on how a store orders, rejects and reports concurrent commits. */
const CORE_SUITES = [
  "{backend,store,queue}/**/*",
  "server/{consumer,idempotency,outbox,timers,transactional}/**/*",
  "server/{basics,roundTrips,client/calls,host/delegation,host/placement}",
  "jobs/{concurrency,lifecycle,workers}",
  "workflows/{engine,runs,starts,transactions}"
].map((files) => `test/${files}.{store,server}.test.ts`)

const coreOnStore = (store: Store): Project => ({ ...onStore(store), include: CORE_SUITES })

/** What the gate adds to the quick tier. It runs the slow tests of the store suites on the default store, SQLite. */
const GATE = [
  ...[slow, hostedOnStore("memory"), onStore("sqlite"), isolated("integration"), isolated("browser")]
    .map(without("nightly")),
  ...[coreOnStore("postgres"), coreOnStore("foundationdb-fake")].map(without("slow", "nightly"))
]

/** For `npm test -- <path>`: every test, and the store suites on the stores that need no database server. */
const BY_PATH = [
  unit,
  slow,
  onStore("memory"),
  hostedOnStore("memory"),
  onStore("sqlite"),
  ...["integration", "browser", "nightly"].map(isolated)
]

const FULL_TIER = [
  ...BY_PATH,
  hostedOnStore("sqlite"),
  { ...onStore("sqlite-darwin"), include: ["test/backend/*.store.test.ts"] },
  onStore("postgres"),
  hostedOnStore("postgres"),
  onStore("foundationdb-fake"),
  ...whySkipped() === undefined ? [onStore("foundationdb"), hostedOnStore("foundationdb")] : []
]

const projectsOf = (mode: string): Array<Project> => {
  if (mode === "all") return FULL_TIER
  if (mode === "gate") return GATE
  const paths = parseCLI(["vitest", ...process.argv.slice(2)], { allowUnknownOptions: true }).filter
  return paths.length > 0 ? BY_PATH : QUICK_TIER
}

export default defineConfig(({ mode }) => {
  const projects = projectsOf(mode)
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
      provide: { fullTier: mode === "all" },
      globalSetup: "test/support/page.ts",
      setupFiles: ["test/support/seedTests.ts"],
      tags: [
        { name: "own-postgres", description: "The file does not share its PostgreSQL server." },
        { name: "slow", description: "The quick tier leaves out this test of a store suite." },
        { name: "nightly", description: "Only the full tier runs this test.", timeout: 300_000 }
      ],
      fsModuleCache: true,
      // Node.js loads the library itself, so a worker evaluates and optimizes it once, and not once per file.
      server: { deps: { external: [IN_SRC] } },
      // Some tests must stay within the time limit of a real transaction, so each worker gets one of two cores.
      maxWorkers: 2,
      testTimeout: 120_000,
      hookTimeout: 120_000,
      retry: 0,
      reporters: ["default", ...report === undefined ? [] : ["json"], skipReporter],
      outputFile: report === undefined ? {} : { json: report }
    }
  }
})
