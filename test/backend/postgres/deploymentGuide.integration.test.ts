/** Runs the tutorial's application in two processes on PostgreSQL, as docs/operations/deploying.md says. */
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
    const url = Object.assign(new URL(server.url), { username: "tickets", password: "change-me", pathname: "/tickets" })

    const project = openProject("docs/operations/deploying.md", url.href)
    await rehearseDeployment(project)
    assert.isFalse(fs.existsSync(path.join(project.cwd, "tickets.db")), "the application used SQLite")
  }
)
