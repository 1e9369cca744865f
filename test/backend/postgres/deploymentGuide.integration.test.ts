/** Runs the starter in two processes on PostgreSQL, as docs/operations/deploying.md says. */
import * as fs from "node:fs"
import * as path from "node:path"
import { assert, it } from "vitest"
import { markdownBlocks } from "../../docs/documents.ts"
import { openProject, rehearseDeployment } from "../../docs/readingPath.ts"
import { server } from "./support.ts"

it(
  "the deployment guide's script prints the documented output on PostgreSQL",
  { timeout: 180_000 },
  async () => {
    const setup = markdownBlocks("docs/operations/stores.md").find(({ language }) => language === "sql")!
    for (const statement of setup.code.trim().split("\n")) await server.run(statement)
    const url = Object.assign(new URL(server.url), { username: "bank", password: "change-me", pathname: "/bank" })

    const project = openProject("docs/operations/deploying.md", url.href)
    await rehearseDeployment(project)
    assert.isEmpty(fs.globSync("*.db", { cwd: project.cwd }), "the application used SQLite")
    const log = fs.readFileSync(path.join(project.cwd, "second.log"), "utf8")
    assert.include(log, `The store is postgres://${url.host}/bank\n`)
    assert.notInclude(log, url.password)
  }
)
