// Builds or serves the documentation site. docs/internals/maintaining.md describes it.
//
//   node docs/site/main.mjs build   writes docs/site/dist and checks its links
//   node docs/site/main.mjs serve   serves the site, and reloads a page when its document changes
import { installIfNeeded } from "../../scripts/install.mjs"
import { checkLinks } from "./links.mjs"
import { base, outputFolder, publishedUrl, siteFolder } from "./project.mjs"

installIfNeeded(siteFolder)

// These modules need the dependencies.
const { watchDocuments, writePages } = await import("./pages.mjs")
const vitepress = await import("vitepress")

await writePages()
if (process.argv[2] === "serve") {
  const server = await vitepress.createServer(siteFolder)
  await server.listen()
  server.printUrls()
  watchDocuments()
} else {
  await vitepress.build(siteFolder)
  const problems = checkLinks({ base, folder: outputFolder, publishedUrl })
  for (const problem of problems) console.error(problem)
  console.log(`Broken links: ${problems.length}. The site is in ${outputFolder}, for the base path ${base}.`)
  process.exitCode = problems.length === 0 ? 0 : 1
}
