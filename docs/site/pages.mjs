// Assembles the folder that VitePress reads.
import { cpSync, mkdirSync, rmSync, watchFile, writeFileSync } from "node:fs"
import { dirname, join } from "node:path"
import { writeApiReference } from "./api.mjs"
import { withDiagrams } from "./diagrams.mjs"
import { documentSidebar, findDocuments } from "./documents.mjs"
import { resolveLink } from "./markdown.mjs"
import { pagesFolder, publishedUrl, read, root } from "./project.mjs"

const write = (file, text) => {
  mkdirSync(dirname(join(pagesFolder, file)), { recursive: true })
  writeFileSync(join(pagesFolder, file), text)
}

const writePage = (route, frontmatter, text) =>
  write(`${route}.md`, `---\n${JSON.stringify(frontmatter)}\n---\n\n${text}`)

const writeDocument = async ({ file, route }) =>
  // A search should find the guide to a feature, and not the history of its design.
  writePage(route, { source: file, search: !route.startsWith("decisions/") }, await withDiagrams(file, read(file)))

/** Publishes llms.txt with the addresses of the pages in place of its relative links. */
const writeLlmsText = (documents) => {
  const toUrl = (href) => resolveLink(href, "docs/llms.txt", documents).replace(/^\//, publishedUrl)
  write("public/llms.txt", read("docs/llms.txt").replace(/(?<=\]\()[^)\s]+/g, toUrl))
}

/** The home page shows the README's program, which the tests of the documentation run. */
const writeHome = () => {
  const [program] = /^```ts carts\n[\s\S]*?^```/m.exec(read("README.md"))
  write("index.md", read("docs/site/home.md").replace("<!-- program -->", () => program))
}

export const writePages = async () => {
  rmSync(pagesFolder, { recursive: true, force: true })
  const copies = { "src/internal/tools/dashboard/page/icon.svg": "public/icon.svg", "docs/images": "public/images" }
  for (const [from, to] of Object.entries(copies)) {
    cpSync(join(root, from), join(pagesFolder, to), { recursive: true })
  }
  writeHome()
  const documents = findDocuments()
  for (const document of documents) await writeDocument(document)
  writeLlmsText(documents)
  const apiSidebars = await writeApiReference()

  const overview = { text: "API reference", link: "/api/" }
  const sidebar = documentSidebar(documents)
  sidebar.find(({ text }) => text === "Reference").items.unshift(overview)
  write("sidebar.json", JSON.stringify({ "/": sidebar, ...apiSidebars }))
}

export const watchDocuments = () => {
  for (const document of findDocuments()) {
    watchFile(join(root, document.file), { interval: 500 }, () => writeDocument(document).catch(console.error))
  }
}
