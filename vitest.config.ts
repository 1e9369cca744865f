/**
 * Two tiers: `npm test` runs the quick one, and `npm run test:all` (`--mode all`) runs everything.
 * `test/suites/README.md` describes the tiers and the projects.
 */
import * as path from "node:path"
import type { ProvidedContext } from "vitest"
import { defineConfig, type TestProjectInlineConfiguration } from "vitest/config"
import type { Reporter, TestModule } from "vitest/node"
import { whyNoBrowser } from "./scripts/chromium.mjs"
import { whySkipped, withLibrary } from "./scripts/foundationDb.mjs"

const src = path.join(import.meta.dirname, "src")

/** Where a report for programs goes, besides the one for people. */
const report = process.env.VITEST_JSON

// the workers inherit these, and so does each process that a test starts: it runs the sources, never what was built
Object.assign(process.env, withLibrary(process.env))
process.env.NODE_OPTIONS = `${process.env.NODE_OPTIONS ?? ""} --conditions=effect-dgen-source`

/** Says last which suites did not run, and why. */
const skipped: Reporter = {
  onTestRunEnd: (modules: ReadonlyArray<TestModule>) => {
    const reasons = [["FoundationDB suites", whySkipped()], ["Tests in a browser", whyNoBrowser()]] as const
    for (const [what, why] of reasons) {
      if (why === undefined) continue
      const tests = modules.flatMap((module) => [...module.children.allTests("skipped")])
      if (tests.some((test) => test.name.endsWith(why))) process.stdout.write(`${what} skipped: ${why}\n`)
    }
  }
}

type Store = ProvidedContext["store"]

const suites = (...names: Array<string>) => names.map((name) => `test/suites/${name}.test.ts`)

/** Suites that do not depend on the store, and run on memory only. */
const STORE_INDEPENDENT = suites(
  "server/badArguments",
  "server/excess",
  "server/hostileErrors",
  "server/options",
  "server/purity",
  "server/throwingObservers",
  "server/wrongOutcomes"
)

const GLOBAL_SETUP: Partial<Record<Store, string>> = {
  postgres: "test/postgres/globalSetup.ts",
  foundationdb: "test/foundationdb/globalSetup.ts"
}

const project = (store: Store, include: Array<string>, hosted = false): TestProjectInlineConfiguration => ({
  extends: true,
  test: {
    name: hosted ? `${store}-hosted` : store,
    provide: { store, hosted },
    include,
    exclude: [
      ...store === "memory" ? [] : STORE_INDEPENDENT,
      // child processes open the store by its location
      ...store === "sqlite" || store === "foundationdb" ? [] : suites("hosting/processes"),
      // declares hosted definitions of its own
      ...hosted ? suites("server/roundTrips", "server/stateVersions") : []
    ],
    globalSetup: GLOBAL_SETUP[store] ?? []
  }
})

const startedAndHosted = (store: Store) => [project(store, suites("**/*")), project(store, suites("server/*"), true)]

const unit: TestProjectInlineConfiguration = {
  extends: true,
  test: {
    name: "unit",
    include: ["test/**/*.test.ts"],
    exclude: ["test/suites/**"],
    globalSetup: "test/support/page.ts"
  }
}

const quickTier = () => [unit, ...startedAndHosted("memory"), project("sqlite", suites("**/*"))]

const fullTier = () => [
  unit,
  ...startedAndHosted("memory"),
  ...startedAndHosted("sqlite"),
  project("sqlite-darwin", suites("backend/*")),
  ...startedAndHosted("postgres"),
  project("foundationdb-fake", suites("**/*")),
  ...whySkipped() === undefined ? startedAndHosted("foundationdb") : []
]

export default defineConfig(({ mode }) => ({
  resolve: {
    alias: [
      { find: /^effect-dgen$/, replacement: path.join(src, "index.ts") },
      { find: /^effect-dgen\/testing$/, replacement: path.join(src, "testing", "index.ts") },
      { find: /^effect-dgen\/(.*)$/, replacement: path.join(src, "$1.ts") }
    ]
  },
  test: {
    projects: mode === "all" ? fullTier() : quickTier(),
    tags: [{ name: "slow", description: "Runs in the full tier, or when its file is named." }],
    fsModuleCache: true,
    maxWorkers: 2,
    testTimeout: 120_000,
    hookTimeout: 120_000,
    retry: 0,
    reporters: report === undefined ? ["default", skipped] : ["default", ["json", { outputFile: report }], skipped]
  }
}))
