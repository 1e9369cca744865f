import { slug } from "github-slugger"
import { readFileSync } from "node:fs"
import { join } from "node:path"
import { gitHubMarkdown } from "../markdown.mjs"
import { base, manifest, outputFolder, pagesFolder, repositoryUrl, siteFolder } from "../project.mjs"

export default {
  title: manifest.name,
  description: manifest.description,
  base,
  srcDir: pagesFolder,
  outDir: outputFolder,
  cacheDir: join(siteFolder, ".data", "cache"),
  cleanUrls: true,
  // Keeps the sidebar out of the script of each page.
  metaChunk: true,
  // links.mjs checks the links, with their anchors.
  ignoreDeadLinks: true,
  head: [["link", { rel: "icon", href: `${base}icon.svg` }]],
  markdown: { anchor: { slugify: slug }, attrs: { disable: true }, config: gitHubMarkdown },
  transformPageData: ({ frontmatter, relativePath }) => {
    if (relativePath.startsWith("api/")) Object.assign(frontmatter, { editLink: false, pageClass: "api" })
  },
  // The search index is one large chunk, which loads when the search opens.
  vite: { build: { chunkSizeWarningLimit: 4000, reportCompressedSize: false } },
  themeConfig: {
    logo: "/icon.svg",
    nav: [
      { text: "Tutorial", link: "/guides/tutorial" },
      { text: "Guides", link: "/guides/servers" },
      { text: "Operations", link: "/operations/deploying" },
      { text: "API", link: "/api/", activeMatch: "^/api/" },
      { text: "Comparison", link: "/reference/comparison" },
      // The development server would load the icon of a `socialLinks` entry from a third party.
      { text: "GitHub", link: repositoryUrl }
    ],
    sidebar: JSON.parse(readFileSync(join(pagesFolder, "sidebar.json"), "utf8")),
    outline: [2, 3],
    search: { provider: "local", options: { detailedView: true } },
    editLink: {
      // VitePress sends the text of this function to the browser, so it cannot refer to variables.
      pattern: new Function("page", `return "${repositoryUrl}/edit/main/" + page.frontmatter.source`),
      text: "Edit this page on GitHub"
    },
    footer: { message: `Released under the ${manifest.license} licence.` }
  }
}
