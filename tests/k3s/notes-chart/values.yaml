greeting: hello
image: lab.invalid/app:1
node: pi-2
