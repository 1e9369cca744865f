/** Runs the programs of docs/how-to/sql-transactions.md. */
import { execFile } from "node:child_process"
import * as path from "node:path"
import { promisify } from "node:util"
import { assert, it } from "vitest"
import { server } from "../../backend/postgres/support.ts"
import { markdownBlocks, root } from "../../docs/documents.ts"

const blocks = markdownBlocks(path.join("docs", "how-to", "sql-transactions.md"))

it.each(["Loyalty", "Invoice", "Relay"])(
  "the ORM guide's program with the server %s prints the documented output",
  async (name) => {
    const [program, output] = blocks.slice(blocks.findIndex(({ code }) => code.includes(`class ${name} `)))
    const { stdout } = await promisify(execFile)(
      process.execPath,
      ["--input-type=module-typescript", "--eval", program!.code],
      { cwd: root, env: { ...process.env, DATABASE_URL: server.url } }
    )
    assert.strictEqual(stdout, output!.code)
  }
)
