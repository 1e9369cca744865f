/** Runs the import rules on a small tree of violations. A checker that parsed no file would accept any sources. */
import { spawnSync } from "node:child_process"
import * as fs from "node:fs"
import * as os from "node:os"
import * as path from "node:path"
import { pathToFileURL } from "node:url"
import { assert, it, onTestFinished } from "vitest"

const root = path.join(import.meta.dirname, "../..")

const FILES: ReadonlyArray<readonly [file: string, text: string, ...brokenRules: Array<string>]> = [
  ["internal/base/time/a.ts", `import { a } from "../../backend/a.ts"`, "base-imports-downward"],
  ["internal/backend/a.ts", `import type { A } from "../store/tenant/a.ts"`, "backend-imports-downward"],
  ["internal/store/tenant/a.ts", `const load = () => import("../../queue/a.ts")`, "store-imports-downward"],
  ["internal/queue/a.ts", `type A = import("../jobs/worker/a.ts").A`, "queue-imports-downward"],
  ["internal/jobs/worker/a.ts", `export * from "../../server/api/a.ts"`, "jobs-imports-downward"],
  ["internal/server/api/a.ts", `export type { A } from "../../workflows/client/a.ts"`, "server-imports-downward"],
  ["internal/workflows/client/a.ts", `import "../../adapters/a.ts"`, "workflows-imports-downward"],
  ["internal/adapters/a.ts", `import "../../Admin.ts"`, "adapters-imports-downward"],
  ["Tuple.ts", `import "./internal/jobs/worker/a.ts"`, "base-imports-downward"],
  ["Admin.ts", `import "node:fs"`],
  ["Jobs.ts", `import "./internal/base/time/a.ts"`],
  ["internal/tools/a.tsx", `import type { B } from "./b.ts"; const a = <p />`, "no-cycles"],
  ["internal/tools/b.ts", `import type { A } from "./a.tsx"`],
  // The dashboard's page has its own TypeScript project, which the build of the library excludes.
  ["internal/tools/dashboard/page/a.tsx", `import { B } from "./views/b.tsx"; const A = () => <B />`, "no-cycles"],
  ["internal/tools/dashboard/page/views/b.tsx", `import { A } from "../a.tsx"; const B = () => <A />`],
  ["internal/tools/self.ts", `import "effect-dgen/Jobs"`, "no-self-import"],
  [
    "internal/server/definition/types/a.ts",
    `import type { A } from "../../state/a.ts"`,
    "server-definition-imports-downward"
  ],
  ["internal/server/state/a.ts", `import type { A } from "../storage/layout/a.ts"`, "server-state-imports-downward"],
  [
    "internal/server/storage/layout/a.ts",
    `import type { A } from "../../features/events/a.ts"`,
    "server-storage-imports-downward"
  ],
  [
    "internal/server/features/events/a.ts",
    `import type { A } from "../../core/instance/a.ts"`,
    "server-features-imports-downward"
  ],
  [
    "internal/server/core/instance/a.ts",
    `import type { A } from "../../extensions/admission/a.ts"`,
    "server-core-imports-downward"
  ],
  [
    "internal/server/extensions/admission/a.ts",
    `import type { A } from "../../hosting/a.ts"`,
    "server-extensions-imports-downward"
  ],
  ["internal/server/hosting/a.ts", `import type { A } from "../api/a.ts"`, "server-hosting-imports-downward"],
  ["internal/server/api/b.ts", `import "../definition/types/a.ts"`],
  ["internal/server/features/events/b.ts", `import "./a.ts"`],
  [
    "internal/server/features/indexes/writer.ts",
    `import type { A } from "../events/a.ts"`,
    "server-features-are-independent"
  ],
  ["internal/server/extensions/changes/a.ts", `import "../admission/a.ts"`, "server-extensions-are-independent"],
  ["internal/server/core/pipeline/history.ts", `import "../../features/events/a.ts"`],
  [
    "internal/server/core/consumer/a.ts",
    `import type { A } from "../../features/indexes/writer.ts"`,
    "server-core-uses-features-in-few-files"
  ],
  [
    "internal/server/core/pipeline/model.ts",
    `import "../../features/indexes/writer.ts"; import type { A } from "../../features/events/a.ts"`,
    "server-core-uses-features-in-few-files",
    "server-core-uses-features-in-few-files"
  ],
  [
    "internal/server/core/locks/a.ts",
    `import type { A } from "../consumer/a.ts"`,
    "server-core-locks-imports-downward"
  ],
  ["internal/server/core/direct/a.ts", `import "../consumer/a.ts"`],
  ["internal/server/core/other/a.ts", "", "every-server-core-module-has-a-folder"],
  ["internal/server/definition/errors/a.ts", `import "../types/a.ts"`, "server-definition-errors-imports-downward"],
  ["internal/server/definition/a.ts", "", "every-server-definition-module-has-a-folder"],
  ["internal/server/storage/rows/a.ts", `import "../layout/a.ts"`, "server-storage-rows-imports-downward"],
  ["internal/server/storage/a.ts", "", "every-server-storage-module-has-a-folder"],
  ["internal/store/transaction/attempt/a.ts", `import "../retries/a.ts"`, "store-transaction-attempt-imports-downward"],
  ["internal/store/transaction/retries/a.ts", ""],
  ["internal/store/transaction/a.ts", "", "every-store-transaction-module-has-a-folder"],
  ["internal/server/a.ts", "", "every-server-module-has-a-folder"],
  ["internal/server/ninth/a.ts", "", "every-server-module-has-a-folder"],
  ["internal/base/platform/a.ts", `import type { A } from "../time/a.ts"`, "base-platform-imports-downward"],
  ["internal/store/watches/a.ts", `import type { A } from "../tenant/a.ts"`, "store-watches-imports-downward"],
  ["internal/jobs/storage/a.ts", `import type { A } from "../worker/a.ts"`, "jobs-storage-imports-downward"],
  ["internal/workflows/run/a.ts", `import type { A } from "../client/a.ts"`, "workflows-run-imports-downward"],
  ["internal/workflows/guards/a.ts", `import "../run/b.ts"`],
  ["internal/workflows/run/b.ts", ""],
  ["internal/workflows/leftovers/a.ts", `import "../guards/a.ts"`, "workflows-leftovers-know-no-guard"],
  ["internal/workflows/worker/watchers.ts", `import "../guards/a.ts"`],
  ["internal/workflows/worker/a.ts", `import type { A } from "../guards/a.ts"`, "workflows-engine-knows-no-watcher"],
  ["internal/tools/admin/jobs/a.ts", `import type { A } from "../problems/a.ts"`, "tools-admin-jobs-imports-downward"],
  ["internal/tools/admin/problems/a.ts", `import "../shared/a.ts"`],
  ["internal/tools/admin/shared/a.ts", ""],
  ["internal/tools/admin/a.ts", "", "every-tools-admin-module-has-a-folder"],
  ["internal/jobs/a.ts", "", "every-jobs-module-has-a-folder"],
  ["internal/workflows/a.ts", "", "every-workflows-module-has-a-folder"],
  ["internal/tenth/a.ts", "", "every-module-has-a-layer"],
  ["Unlisted.ts", "", "every-module-has-a-layer"]
]

it("the import rules report each kind of violation, and no other import", () => {
  const cwd = fs.mkdtempSync(path.join(os.tmpdir(), "layers-"))
  onTestFinished(() => fs.rmSync(cwd, { recursive: true }))
  fs.copyFileSync(path.join(root, "package.json"), path.join(cwd, "package.json"))
  for (const [file, text] of FILES) {
    fs.mkdirSync(path.join(cwd, "src", path.dirname(file)), { recursive: true })
    fs.writeFileSync(path.join(cwd, "src", file), text)
  }

  const { status, stderr, stdout } = spawnSync(process.execPath, [
    `--import=${pathToFileURL(path.join(root, "scripts/typescript6.mjs"))}`,
    path.join(root, "node_modules/dependency-cruiser/bin/dependency-cruiser.mjs"),
    `--config=${path.join(root, ".dependency-cruiser.mjs")}`,
    "src"
  ], { cwd, encoding: "utf8", env: { ...process.env, FORCE_COLOR: "0" } })

  const reported = Array.from(stdout.matchAll(/error (\S+: \S+)/g), (match) => match[1])
  const expected = FILES.flatMap(([file, , ...rules]) => rules.map((rule) => `${rule}: src/${file}`))
  assert.sameMembers(reported, expected, stdout + stderr)
  assert.notStrictEqual(status, 0)
})
